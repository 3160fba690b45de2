package hub

import (
	"cmp"
	"errors"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/serry-project/serry/internal/base/knob"
)

// settings holds the values of Hugging Face's environment variables.
type settings struct {
	cacheDir        string
	endpoint        *url.URL
	token           string // never part of an error or a message
	offline         bool
	metadataTimeout time.Duration
	stallTimeout    time.Duration // the longest wait for the next byte of a download
}

func readSettings() (s settings, err error) {
	text := func(k *knob.Knob[string]) string {
		v, _ := k.Get() // any text is valid
		return strings.TrimSpace(v)
	}
	home := cmp.Or(text(knob.HFHome), filepath.Join(cmp.Or(text(knob.XDGCacheHome), "~/.cache"), "huggingface"))
	s.cacheDir = expandHome(cmp.Or(text(knob.HFHubCache), filepath.Join(home, "hub")))
	if strings.HasPrefix(s.cacheDir, "~/") {
		return s, errors.New("there is no home folder for the Hugging Face cache; set HF_HOME")
	}
	s.token = text(knob.HFToken)
	if s.token == "" {
		saved, _ := os.ReadFile(expandHome(cmp.Or(text(knob.HFTokenPath), filepath.Join(home, "token")))) // most users have no token file
		s.token = strings.TrimSpace(string(saved))
	}
	s.endpoint, err = url.Parse(text(knob.HFEndpoint))
	if err != nil || s.endpoint.Host == "" || s.endpoint.Scheme != "http" && s.endpoint.Scheme != "https" {
		return s, errors.New("HF_ENDPOINT must be a URL that begins with https:// or http://") // omit the value, which may hold a password
	}
	var errs [3]error
	s.offline, errs[0] = knob.HFOffline.Get()
	s.metadataTimeout, errs[1] = knob.HFMetadataTimeout.Get()
	s.stallTimeout, errs[2] = knob.HFDownloadTimeout.Get()
	return s, errors.Join(errs[:]...)
}

// expandHome expands a leading ~/, which shells leave as it is in MODEL=~/x and --model=~/x.
func expandHome(path string) string {
	if rest, ok := strings.CutPrefix(path, "~/"); ok {
		if home, err := os.UserHomeDir(); err == nil {
			return filepath.Join(home, rest)
		}
	}
	return path
}
