package flight

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// The flight recorder takes no signal. Operators fetch it over HTTP, as with pprof, and programs can call World.Dump from their own
// handler. Rejected: a signal, which may belong to the program; torch's named pipe, a file per rank to create and remove.
// TORCH_FR_DUMP_TEMP_FILE is ignored, because torch in the same process writes there.
//
// The flight recorder times only every 16th short operation. Reading the clock for each takes an 8-byte all_reduce from 415 to 505 ns.
// Operations that wait are always timed, and all are when metrics are on. Rejected: the CPU's cycle counter, which needs calibration
// and a fallback.
