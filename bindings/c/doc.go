// Command c is built into libserry.so.0, which implements serry.h for C and for any language that can call C. build.sh builds it.
//
// Each call first goes through entry.c, which refuses calls from a forked child and resizes structs from other versions of the header. It
// then reaches the corresponding Go function, such as goJoin for serry_join. Without cgo, or on systems other than Linux, the package is
// empty.
package main

func main() {}
