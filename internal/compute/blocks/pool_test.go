package blocks

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/serry-project/serry/internal/base/faultpoint"
)

const page = 4096

// fake is a Space that counts pages, and Readers that finish when they are told to.
type fake struct {
	next    int
	taken   map[int]int
	pages   map[int]bool
	limit   int // of pages
	commits int
	read    uint64 // loans up to this sequence have ended
	now     time.Duration
}

func newFake() (*fake, *Pool) {
	f := &fake{taken: map[int]int{}, pages: map[int]bool{}, limit: 1 << 20}
	return f, NewPool(f, f)
}

func (f *fake) Take(n int) (int, []byte, error) {
	n = (n + page - 1) / page * page
	f.taken[f.next], f.next = n, f.next+n
	return f.next - n, make([]byte, n), nil
}

func (f *fake) Give(offset int) {
	f.Decommit(offset, f.taken[offset])
	delete(f.taken, offset)
}

func (f *fake) Commit(offset, n int) error {
	f.commits++
	for at := offset; at < offset+n; at += page {
		if len(f.pages) == f.limit {
			return errors.New("no memory")
		}
		f.pages[at] = true
	}
	return nil
}

func (f *fake) Decommit(offset, n int) {
	for at := offset; at < offset+n; at += page {
		delete(f.pages, at)
	}
}

func (f *fake) Capped() bool         { return false }
func (f *fake) EndLoan(l *Loan) bool { return l.Seq <= f.read }
func (f *fake) Now() time.Duration   { return f.now }
func (f *fake) bytes() int           { return len(f.pages) * page }

func alloc(t *testing.T, p *Pool, n int) *Block {
	b, err := p.Alloc(Results, n)
	require.NoError(t, err)
	return b
}

func TestABlockIsReusedOnlyAfterItsLoan(t *testing.T) {
	f, p := newFake()
	first := alloc(t, p, chunkBytes)
	first.Loan = Loan{Epoch: 1, Seq: 7}
	p.Put(first)
	require.NotSame(t, first, alloc(t, p, chunkBytes))
	require.False(t, p.Drain())
	require.True(t, p.Tidy())
	require.Equal(t, 2*chunkBytes, f.bytes())

	f.read, f.commits = 7, 0
	require.Same(t, first, alloc(t, p, chunkBytes))
	require.Zero(t, f.commits)
	p.Put(first)
	require.True(t, p.Drain())
	require.Equal(t, chunkBytes, f.bytes(), "the block that is in use stays")
}

func TestPagesFollowUse(t *testing.T) {
	f, p := newFake()
	b, err := p.Get(Received, 200*chunkBytes)
	require.NoError(t, err)
	require.NoError(t, b.Commit(63*chunkBytes+1, chunkBytes))
	require.NoError(t, b.Commit(60*chunkBytes, 70*chunkBytes))
	require.Equal(t, 70*chunkBytes, f.bytes())
	require.Equal(t, 3, f.commits, "one range, then one on each side of it")
	p.Put(b)

	for range 2 {
		f.now += trimEvery + 1
		small, err := p.Alloc(Received, 10)
		require.NoError(t, err)
		p.Put(small)
	}
	require.Equal(t, chunkBytes, f.bytes(), "what a large step used long ago is returned")
}

func TestAFailedCommitLeavesNothing(t *testing.T) {
	f, p := newFake()
	f.limit = 100
	_, err := p.Alloc(Tokens, 101*page)
	require.Error(t, err)
	require.Zero(t, f.bytes())
	b := alloc(t, p, 10)
	p.Close()
	p.Put(b)
	require.Empty(t, f.taken)
}

func TestFaultPointsFindAStaleBlock(t *testing.T) {
	if !faultpoint.Enabled {
		t.Skip("needs -tags faultpoint")
	}
	f, p := newFake()
	b, other := alloc(t, p, page), alloc(t, p, page)
	b.Loan = Loan{Epoch: 1, Seq: 7}
	p.Put(b)
	require.Zero(t, b.Data[9], "a peer still reads it")
	f.read = 7
	p.Put(other)
	require.NotZero(t, b.Data[9])
	b.Data[9] = 0
	require.Same(t, other, alloc(t, p, page))
	require.Panics(t, func() { alloc(t, p, page) })
}
