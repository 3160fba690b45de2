// Package weights embeds the byte model, so that the example's commands find it in any directory.
package weights

import _ "embed"

// Model is the content of model.safetensors.
//
//go:embed model.safetensors
var Model string
