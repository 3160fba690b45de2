package host

// FutexResult says why a futex wait ended. It says nothing about the word's current value, which the caller must load again.
type FutexResult uint8

const (
	// FutexWoken means that another thread woke the word, or that a signal ended the wait.
	FutexWoken FutexResult = iota
	// FutexChanged means that the word did not have the expected value.
	FutexChanged
	// FutexTimedOut means that the timeout passed.
	FutexTimedOut
)

func (r FutexResult) String() string {
	switch r {
	case FutexWoken:
		return "woken"
	case FutexChanged:
		return "changed"
	case FutexTimedOut:
		return "timed out"
	}
	return "unknown"
}

// FutexWaitvMax is the largest number of words that FutexWaitv takes.
const FutexWaitvMax = 128
