//go:build linux && cgo && long

package main_test

const long = true
