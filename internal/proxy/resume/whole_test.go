package resume

import (
	"encoding/json"
	"testing"

	"github.com/stretchr/testify/require"
)

func FuzzWhole(f *testing.F) {
	f.Add([]byte(`{"a":"},\"body\":"}`), `x},"body":`)
	f.Add([]byte(`{"serry_whole":`), "")
	f.Fuzz(func(t *testing.T, body []byte, header string) {
		ParseWhole(append([]byte(`{"serry_whole":`), body...))
		if !json.Valid(body) {
			return
		}
		quoted, _ := json.Marshal(header)
		event := `{"serry_whole":{"status":201,"headers":{"x":[` + string(quoted) + `]}},"body":` + string(body) + "}"
		w := ParseWhole([]byte(event))
		require.Equal(t, []any{201, body, 1}, []any{w.Status, w.Body, len(w.Header["x"])})
	})
}
