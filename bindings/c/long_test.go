//go:build linux && cgo && long

package main

const long = true
