package gpu

// NeedsFlush reports whether FlushWrites does anything.
func (d *Device) NeedsFlush() bool { return d.features&unorderedWrites != 0 }
