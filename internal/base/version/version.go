// Package version is the one place that says which serry this is: the command, the C library and the Python distributions
// take it from here.
package version

// Number is a version as of Python's PEP 440 and, with a v in front, of Go modules. The build of the wheels reads this line.
const Number = "0.2.0"
