//go:build !long

package catalog

const simulations = 100
