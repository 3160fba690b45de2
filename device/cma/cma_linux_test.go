package cma

import (
	"crypto/rand"
	"errors"
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

func probeSelf(t *testing.T) *Process {
	token, err := Self()
	require.NoError(t, err)
	p := Probe(os.Getpid(), token)
	if errors.Is(p.Err(), ErrRefused) {
		t.Skip(p.Err())
	}
	require.NoError(t, p.Err())
	return p
}

func TestRead(t *testing.T) {
	p := probeSelf(t)
	src, err := unix.Mmap(-1, 0, 3*piece, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	require.NoError(t, err)
	defer func() { require.NoError(t, unix.Munmap(src)) }()
	_, _ = rand.Read(src)
	require.NoError(t, unix.Mprotect(src[2*piece:], unix.PROT_NONE))
	dst := make([]byte, 2*piece-3)
	require.ErrorIs(t, p.Read(dst, Addr(src[4:])), ErrFault, "its last byte")
	require.Zero(t, testing.AllocsPerRun(1, func() { err = p.Read(dst, Addr(src[3:])) }))
	require.NoError(t, err)
	require.Equal(t, src[3:2*piece], dst)
}

func TestAPidThatIsAnothersNow(t *testing.T) {
	p := probeSelf(t)
	p.token.Value++
	dst := make([]byte, 8)
	require.ErrorIs(t, p.Read(dst, p.token.Addr), ErrGone)
	require.Equal(t, make([]byte, 8), dst)
	require.ErrorIs(t, p.Err(), ErrGone)
}

func TestProbeSaysWhyNot(t *testing.T) {
	token := probeSelf(t).token
	require.ErrorContains(t, Probe(0, token).Err(), "pid namespace")
	require.ErrorContains(t, Probe(os.Getpid(), Token{}).Err(), "SERRY_CMA")
	ended := exec.Command("true")
	require.NoError(t, ended.Run())
	require.ErrorIs(t, Probe(ended.Process.Pid, token).Err(), ErrGone)
}
