package bug

import (
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCaught(t *testing.T) {
	require.Panics(t, func() { defer Caught(); panic("nobody handles it") })
	var got []*Error
	Handle(func(e *Error) { got = append(got, e) })
	defer handler.Store(nil)
	var wg sync.WaitGroup
	wg.Go(func() {
		defer Caught()
		defer func() { panic(Of(recover())) }() // as who does something about it and passes it on
		panic("lost")
	})
	wg.Wait()
	require.Len(t, got, 1)
	require.EqualError(t, got[0], "serry: BUG: lost")
	require.Contains(t, string(got[0].Stack), "TestCaught")
	err := func() (err error) { defer Returned(&err); panic("also") }()
	require.EqualError(t, err, "serry: BUG: also")
	require.Len(t, got, 2)
}
