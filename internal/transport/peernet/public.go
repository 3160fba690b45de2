package peernet

// Handle is the underlying type of the public endpoint.Endpoint, whose users cannot reach its field.
type Handle struct{ e *Endpoint }

// NewHandle wraps an endpoint for the public package.
func NewHandle(e *Endpoint) *Handle { return &Handle{e} }

// Of returns the endpoint behind a public *endpoint.Endpoint, or nil for nil.
func Of[T ~struct{ e *Endpoint }](public *T) *Endpoint {
	if public == nil {
		return nil
	}
	return Handle(*public).e
}
