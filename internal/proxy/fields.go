package proxy

import (
	"bytes"
	"io"
	"mime/multipart"
	"slices"
	"strings"

	"github.com/tidwall/gjson"

	"github.com/serry-project/serry/internal/proxy/resume"
)

// This file removes the fields of a request that only the proxy or an engine's own processes may set.

// internalField reports whether a field tells an engine where to connect, which rank to use, or what its output has
// been so far.
func internalField(name string) bool {
	switch name {
	case "kv_transfer_params", "ec_transfer_params", "kv_hints", "encoder_urls", "http_worker_ipc",
		"data_parallel_rank", "routed_dp_rank", "disagg_prefill_dp_rank", resume.Field, resume.OutputField:
		return true
	}
	return strings.HasPrefix(name, "bootstrap_")
}

// holdsFields reports whether an engine may take the members of a field for fields of the request.
func holdsFields(name string) bool {
	return name == "vllm_xargs" || name == "sampling_params" || name == "extra_args" || name == "parameters"
}

// maxNesting is how deep the engines look into such fields: sampling_params.extra_args is the deepest.
const maxNesting = 2

// withoutInternalFields returns the text of a value without them. A value that has none is returned byte for byte.
func withoutInternalFields(object gjson.Result, depth int) string {
	if !object.IsObject() || depth == 0 {
		return object.Raw
	}
	var kept []field
	changed := false
	for key, value := range object.ForEach {
		text := value.Raw
		if holdsFields(key.Str) {
			text = withoutInternalFields(value, depth-1)
		}
		changed = changed || internalField(key.Str) || len(text) != len(value.Raw)
		if !internalField(key.Str) {
			kept = append(kept, field{key.Str, key.Raw, text})
		}
	}
	if !changed {
		return object.Raw
	}
	return string((&request{fields: kept}).encode(nil, ""))
}

// formPart is a part of an upload.
type formPart struct {
	*multipart.Part
	value []byte
}

// cleanForm returns an upload without its internal fields, and the model that it names.
func cleanForm(body []byte, boundary string) (clean []byte, model string, err error) {
	var parts []formPart
	changed := false
	for reader := multipart.NewReader(bytes.NewReader(body), boundary); ; {
		part, err := reader.NextRawPart()
		if err == io.EOF {
			break
		}
		if err == nil && len(parts) == maxFields {
			err = multipart.ErrMessageTooLarge
		}
		if err != nil {
			return nil, "", err
		}
		value, err := io.ReadAll(part)
		if err != nil {
			return nil, "", err
		}
		switch name := part.FormName(); {
		case name == "model":
			model = string(value)
		case holdsFields(name) && len(value) > 0: // a form has it as JSON text
			standard, f := standardJSON(value)
			if f != nil {
				return nil, "", f
			}
			object := gjson.ParseBytes(standard)
			if text := withoutInternalFields(object, maxNesting); text != object.Raw {
				value, changed = []byte(text), true
			}
		}
		parts = append(parts, formPart{part, value})
	}
	kept := slices.DeleteFunc(slices.Clone(parts), func(p formPart) bool { return internalField(p.FormName()) })
	if !changed && len(kept) == len(parts) {
		return body, model, nil
	}
	clean, err = encodeForm(kept, boundary)
	return clean, model, err
}

func encodeForm(parts []formPart, boundary string) ([]byte, error) {
	var out bytes.Buffer
	writer := multipart.NewWriter(&out)
	if err := writer.SetBoundary(boundary); err != nil {
		return nil, err
	}
	for _, part := range parts {
		w, _ := writer.CreatePart(part.Header) // a buffer does not fail
		_, _ = w.Write(part.value)
	}
	err := writer.Close()
	return out.Bytes(), err
}
