// Package bench implements `serry bench`. It measures serry as users run it: each benchmark starts its ranks as child processes, which call
// Rank, and times their calls.
package bench
