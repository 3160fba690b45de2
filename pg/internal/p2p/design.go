package p2p

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// Messages have no sequence numbers. A link delivers in order and exactly once, and one send per peer runs at a time, so a queue per
// rank and tag keeps the order. Flow control uses cumulative byte counts, which stay right after a loss, a view change or a cancelled
// send. Rejected: credits as increments, where a lost one never returns.
//
// A third rank's loss interrupts only blocked calls. With KeepMessages, data between live ranks is never dropped. But a blocked call's
// peer may have gone into recovery, so that call reports the loss once and transfers nothing. The report does not resume collectives:
// they must fail at the same point on all survivors. Dropping messages remains the default in Go and C, where programs rely on it to
// repeat an exchange.
//
// torch's sends wait for a confirmation. A process may exit right after send returns, without running any cleanup, and data in its own
// queues would be lost. The receiver confirms on arrival, even without a posted receive, and before its own receive returns.
