package main

// prompts are the prompts for the byte model, which was trained on Go source. None of them is taken from its training data.
var prompts = []string{
	"// Package tree implements a balanced binary tree.\npackage tree\n\nimport (\n",
	"// ReadLine reads one line from r, without its end.\nfunc ReadLine(r io.Reader) (line []byte, err error) {\n",
	"// String returns the name of the color.\nfunc (c Color) String() string {\n\tswitch c {\n",
	"type Server struct {\n\tmu      sync.Mutex\n\tclients map[string]*Client\n",
	"func TestQueue(t *testing.T) {\n\tq := NewQueue()\n\tfor i := 0; i < 10; i++ {\n",
	"// Copyright 2021 The Go Authors. All rights reserved.\n",
	"func (b *Buffer) Write(p []byte) (n int, err error) {\n\tif b.err != nil {\n",
	"// Sum returns the sum of the elements of x.\nfunc Sum(x []int) int {\n\ts := 0\n\tfor ",
	"var errTooLong = errors.New(\"token too long\")\n\nfunc ",
	"func main() {\n\tflag.Parse()\n\tif flag.NArg() != 1 {\n",
	"// A Matrix is a dense matrix of float64 values.\ntype Matrix struct {\n",
	"\tcase reflect.Slice:\n\t\tfor i := 0; i < v.Len(); i++ {\n",
}

// questions are the prompts for a model with a chat template.
var questions = []string{
	"Explain how a mixture-of-experts layer works.",
	"Write a Python function that checks whether a number is prime, and explain it.",
	"Why is the sky blue?",
	"Tell a short story about a lighthouse keeper.",
	"What happens to a process that receives SIGKILL?",
	"Give me a recipe for pancakes.",
	"How does the Raft consensus algorithm elect a leader?",
	"Plan a weekend in Lisbon.",
	"Describe the life cycle of a star.",
	"What are the differences between TCP and UDP?",
	"Write a poem about the sea.",
	"How do vaccines work?",
}
