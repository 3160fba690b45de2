//go:build linux && cgo

package gputest

/*
#cgo LDFLAGS: -ldl
#include <dlfcn.h>
#include <stdint.h>

typedef uint64_t word;

// call returns -1 if the library is missing or lacks the function.
static word call(const char* library, const char* name, word a, word b, word c, word d, word e) {
  void* handle = dlopen(library, RTLD_NOW);
  word (*f)(word, word, word, word, word) = handle ? dlsym(handle, name) : NULL;
  return f ? f(a, b, c, d, e) : -1;
}
*/
import "C"

import "unsafe"

const supported = true

func text(s string) *C.char { return (*C.char)(unsafe.Pointer(&[]byte(s + "\x00")[0])) }

func call(name string, args ...uint64) uint64 {
	var a [5]C.word
	for i, v := range args {
		a[i] = C.word(v)
	}
	return uint64(C.call(text(library()), text(name), a[0], a[1], a[2], a[3], a[4]))
}
