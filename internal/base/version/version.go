// Package version defines serry's version. The command, the C library and the Python distributions all take it from here.
package version

// Number must be a valid version under Python's PEP 440 and, with a v in front, for Go modules. The build of the wheels reads this line.
const Number = "0.6.0"
