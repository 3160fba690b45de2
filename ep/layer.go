package ep

// SetLayer gives a layer number, from 0 to 65,534, to the steps that this Buffer starts from now on. -1 is none,
// which is the default, also in a derived Buffer. Any other number fails those steps on all ranks.
func (b *Buffer) SetLayer(layer int) { b.layer = layer + 1 }
