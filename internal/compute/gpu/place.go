package gpu

// Place describes a result of Locate for an error message, as "in host memory" or "on GPU ...".
func Place(d *Device) string {
	if d == nil {
		return "in host memory"
	}
	return "on " + d.String()
}
