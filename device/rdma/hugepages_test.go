package rdma

import (
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRegistrationWithinHugePages(t *testing.T) {
	type span struct{ start, length uint64 }
	want := span{3<<30 + 5<<20, 100}
	for page, wantCover := range map[uint64]*span{1: nil, 2 << 20: {3<<30 + 4<<20, 2 << 20}, 1 << 30: {3 << 30, 1 << 30}} {
		covered := false
		register := func(start, length uint64) *span {
			covered = covered || start%page+length%page == 0
			if !covered {
				return nil
			}
			return &span{start, length}
		}
		r, cover, _ := registerInHugePages(want.start, want.length, func() (*span, error) { return register(want.start, want.length), syscall.EINVAL }, register, nil)
		require.Equal(t, [2]*span{&want, wantCover}, [2]*span{r, cover})
	}

	held := 0 // EINVAL has another cause
	r, cover, err := registerInHugePages(want.start, want.length, func() (*span, error) { return nil, syscall.EINVAL },
		func(uint64, uint64) *span { held++; return new(span) }, func(*span) { held-- })
	require.True(t, r == nil && cover == nil && held == 0)
	require.Equal(t, syscall.EINVAL, err)
}
