package ep

// stepErrors holds the reasons why one step fails, and writes them into this rank's parts.
//
// A rank that meets an error must not simply return, because its peers would wait for it. It records the error in localErr, and sends
// poisoned parts from then on. All ranks then derive the same agreedErr from the headers that they receive.
type stepErrors struct {
	rank     int  // this rank
	explains bool // poisoned parts have room for a text, see limits.terse

	agreedErr        error // follows from the headers, so it is the same on all ranks
	failedInDispatch bool  // agreedErr was found in the dispatch half

	localErr         error // this rank's own error; reason, detailA and detailB describe it to the others
	reason           Reason
	detailA, detailB uint32
	errFromTake      bool // localErr was found by the Take of the current half
	unroutable       bool // localErr came from routing, so it is cleared when the batch is routed again

	argumentErr error // why the last StartCombine rejected its arguments
}

// setLocalErr records this rank's first error in the step. The parts that it sends from now on are poisoned.
func (e *stepErrors) setLocalErr(err error, reason Reason, a, b uint32) {
	if e.localErr == nil {
		e.localErr, e.reason, e.detailA, e.detailB = err, reason, a, b
	}
}

// rejectArgument calls setLocalErr if err reports an argument with the wrong shape or type, or in the wrong memory. It ignores other
// errors.
func (e *stepErrors) rejectArgument(err error) {
	switch arg := err.(type) {
	case *ErrShape:
		e.setLocalErr(err, ReasonShape, uint32(arg.Len), uint32(arg.Want))
	case *errDType:
		e.setLocalErr(err, ReasonDType, uint32(arg.has), uint32(arg.want))
	case *errLocation:
		e.setLocalErr(err, ReasonInput, 0, 0)
	}
}

// setMemoryErr calls setLocalErr for an error in copying rows, if it is not nil. That is a lack of memory, unless the
// caller's stream cannot be used.
func (e *stepErrors) setMemoryErr(err error) {
	if refusesStream(err) {
		e.setLocalErr(err, ReasonInput, 0, 0)
	} else if err != nil {
		e.setLocalErr(err, ReasonMemory, 0, 0)
	}
}

// setTakeErr calls setLocalErr for an error that was found while reading the parts. If the parts are read again, resetTake clears it.
func (e *stepErrors) setTakeErr(err error, reason Reason, a, b uint32) {
	if e.localErr == nil {
		e.setLocalErr(err, reason, a, b)
		e.errFromTake = true
	}
}

// resetTake clears the errors that an earlier Take of the same half found.
func (e *stepErrors) resetTake() {
	e.agreedErr = nil
	if e.errFromTake {
		e.localErr, e.reason, e.detailA, e.detailB, e.errFromTake = nil, ReasonNone, 0, 0, false
	}
}

// poisoned reports whether the step is known to fail, so that this rank must send poisoned parts.
func (e *stepErrors) poisoned() bool { return e.localErr != nil || e.agreedErr != nil }

// markPoisoned writes the step's error into h. An agreed error takes precedence over the local one.
func (e *stepErrors) markPoisoned(h *header) {
	h.flags, h.reason, h.entries, h.rows, h.detail = h.flags|flagPoison, e.reason, e.detailA, uint32(e.rank), e.detailB
	if relay, ok := e.localErr.(*errRelay); ok {
		h.rows = uint32(relay.rank)
	}
	switch v := e.agreedErr.(type) {
	case *ErrPoisoned:
		h.reason, h.entries, h.rows, h.detail = v.Reason, v.A, uint32(v.Rank), v.B
	case *ErrMismatch:
		h.reason, h.entries, h.rows, h.detail = ReasonMismatch, 0, uint32(v.Rank), 0
	}
}

// maxExplanation is how many bytes of a caller's error reach the other ranks.
const maxExplanation = 400

// explanation returns the text that follows the header in this rank's poisoned parts. It is the message of the error that the caller passed
// to Fail or in Batch.Invalid.
func (e *stepErrors) explanation() string {
	if !e.explains || e.localErr == nil || e.agreedErr != nil || e.reason != ReasonFailed && e.reason != ReasonInput {
		return ""
	}
	text := e.localErr.Error()
	return text[:min(len(text), maxExplanation)]
}

// poisonBytes is the size of a poisoned part.
func (e *stepErrors) poisonBytes() int { return roundUp(headerBytes+len(e.explanation()), partAlign) }

// putPoison writes a poisoned part.
func (e *stepErrors) putPoison(h *header, dst []byte) {
	e.markPoisoned(h)
	h.put(dst)
	clear(dst[headerBytes+copy(dst[headerBytes:], e.explanation()):])
}

// poisonIfOutOfMemory fails the step on all ranks if err means that there was no memory for a half's parts. It reports whether it did.
// The caller then plans and starts the half again, with the much smaller poisoned parts.
func (e *stepErrors) poisonIfOutOfMemory(err error) bool {
	if e.poisoned() || !outOfMemory(err) {
		return false
	}
	e.setLocalErr(err, ReasonMemory, 0, 0)
	return true
}
