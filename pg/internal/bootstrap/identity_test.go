package bootstrap

import (
	"log/slog"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/rendezvous"
)

// A rank leaves the record of another release as it is, and says how to start.
func TestWorldOfAnotherRelease(t *testing.T) {
	older := (&Identity{Size: 2, Capacity: 2}).encode()
	older[0] = 10 // release 0.4.0
	for which, record := range map[string][]byte{"an older": older, "a newer": {identityFormat + 1, 7}} {
		for _, rejoin := range []bool{false, true} {
			f := NewFinder(Config{Size: 2, Rejoin: rejoin, Store: rendezvous.NewMem(), Log: slog.New(slog.DiscardHandler)})
			require.NoError(t, f.store.Set(t.Context(), worldKey, record))
			_, err := f.Find(t.Context(), nil)
			require.ErrorContains(t, err, which+" serry release")
			require.ErrorContains(t, err, newRunID)

			f.Decline("it has another release")
			for key, want := range map[string][]byte{worldKey: record, declinedKey: nil} {
				got, err := peek(t.Context(), f.store, key)
				require.NoError(t, err)
				require.Equal(t, want, got)
			}
		}
	}
}
