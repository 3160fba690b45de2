//go:build linux && cgo

package rdma

/*
#cgo LDFLAGS: -ldl
#include <dlfcn.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>

// open_library undoes what the library's constructors do to signals: some of libfabric's providers install handlers that
// the Go runtime does not survive.
static void* open_library(const char* name, char* error, size_t size) {
  struct sigaction before[32], after;
  for (int s = 1; s < 32; s++) sigaction(s, NULL, &before[s]);
  void* library = dlopen(name, RTLD_NOW);
  if (!library) snprintf(error, size, "%s", dlerror());
  for (int s = 1; s < 32; s++)
    if (sigaction(s, NULL, &after) == 0 && after.sa_handler != before[s].sa_handler) sigaction(s, &before[s], NULL);
  return library;
}
*/
import "C"

import (
	"errors"
	"fmt"
	"unsafe"
)

// symbols maps the names of functions to the C function pointers that are to hold them.
type symbols map[string]**[0]byte

// loadLibrary loads a shared library for the life of the process, and looks up its functions.
func loadLibrary(name string, required, optional symbols) error {
	text := C.CString(name)
	defer C.free(unsafe.Pointer(text))
	var message [512]C.char
	library := C.open_library(text, &message[0], C.size_t(len(message)))
	if library == nil {
		return errors.New(C.GoString(&message[0]))
	}
	find := func(symbol string) *[0]byte {
		text := C.CString(symbol)
		defer C.free(unsafe.Pointer(text))
		return (*[0]byte)(C.dlsym(library, text))
	}
	for symbol, pointer := range optional {
		*pointer = find(symbol)
	}
	for symbol, pointer := range required {
		*pointer = find(symbol)
		if *pointer == nil {
			return fmt.Errorf("%s is too old: it lacks %s", name, symbol)
		}
	}
	return nil
}

// virtualAddress returns the address of b's first byte.
func virtualAddress(b []byte) uint64 { return uint64(uintptr(unsafe.Pointer(unsafe.SliceData(b)))) }
