package gpu

// Place says for an error message where memory is that Locate has found.
func Place(d *Device) string {
	if d == nil {
		return "in host memory"
	}
	return "on " + d.String()
}
