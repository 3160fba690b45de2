// Package bench measures serry as its users meet it: each measurement starts its ranks as processes and times what one rank
// sees. It is the command `serry bench`; Rank is what the
// processes that it starts run.
package bench
