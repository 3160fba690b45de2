package host

import (
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

func TestReleasableSegment(t *testing.T) {
	const size = 1 << 20
	s, err := CreateReleasable("test", size, size)
	require.NoError(t, err)
	defer s.Close()
	fd, err := s.ReadOnlyFD()
	require.NoError(t, err)
	_, err = unix.Mmap(fd, 0, size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	require.Error(t, err, "a peer can map it writable")
	require.Error(t, unix.Fallocate(fd, unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, 0, size), "a peer can release its pages")
	peer, err := OpenSegment(fd, size, false)
	require.NoError(t, err)
	defer peer.Close()
	require.Error(t, unix.Mprotect(peer.Bytes(), unix.PROT_READ|unix.PROT_WRITE))

	s.Bytes()[0], s.Bytes()[size-1] = 1, 2
	s.Release(size/2, size/2)
	var st unix.Stat_t
	require.NoError(t, unix.Fstat(s.FD(), &st))
	require.EqualValues(t, size/2, st.Blocks*512)
	require.Equal(t, []byte{1, 0}, []byte{peer.Bytes()[0], peer.Bytes()[size-1]})
}
