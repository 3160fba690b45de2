package main

import (
	"encoding/json"
	"io"
)

// jsonUsage is the help text of --json for the commands where that flag takes a file name.
const jsonUsage = "write the result as JSON to this file (-: stdout, instead of the text)"

// printJSON writes result as indented JSON.
func printJSON(out io.Writer, result any) error {
	b, err := json.MarshalIndent(result, "", "  ")
	if err == nil {
		_, err = out.Write(append(b, '\n'))
	}
	return err
}
