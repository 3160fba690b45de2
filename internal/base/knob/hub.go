package knob

import (
	"strconv"
	"time"
)

// The variables of Hugging Face's clients, which examples/moe reads to share their cache. They are not in the table: no
// rank reads them, and "serry env" must never print the token.
var (
	HFHome            = text("HF_HOME", "")
	HFHubCache        = text("HF_HUB_CACHE", "").or("HUGGINGFACE_HUB_CACHE")
	HFEndpoint        = text("HF_ENDPOINT", "https://huggingface.co")
	HFToken           = text("HF_TOKEN", "").or("HUGGING_FACE_HUB_TOKEN")
	HFTokenPath       = text("HF_TOKEN_PATH", "")
	HFOffline         = boolean("HF_HUB_OFFLINE", "off").or("TRANSFORMERS_OFFLINE")
	HFMetadataTimeout = seconds("HF_HUB_ETAG_TIMEOUT", "10")
	HFDownloadTimeout = seconds("HF_HUB_DOWNLOAD_TIMEOUT", "10")
	XDGCacheHome      = text("XDG_CACHE_HOME", "")
)

// seconds is a duration written as a number. More than a day counts as a day.
func seconds(name, def string) *Knob[time.Duration] {
	return &Knob[time.Duration]{name: name, kind: "duration", def: def, allowed: "a number of seconds above 0",
		parse: func(s string) (time.Duration, error) {
			v, err := strconv.ParseFloat(s, 64)
			if err != nil || !(v > 0) {
				return 0, errBad
			}
			return time.Duration(min(v, 24*3600) * float64(time.Second)), nil
		}}
}
