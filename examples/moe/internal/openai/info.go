package openai

import "net/http"

func (h *handler) modelObject() map[string]any {
	return map[string]any{"id": h.model.Name, "object": "model", "created": h.started.Unix(), "owned_by": "serry", "max_model_len": h.model.Context}
}

func (h *handler) listModels(c *conn) error {
	return c.writeJSON(http.StatusOK, map[string]any{"object": "list", "data": []any{h.modelObject()}})
}

func (h *handler) getModel(c *conn, name string) error {
	if name != h.model.Name {
		return unknownModel(name, h.model)
	}
	return c.writeJSON(http.StatusOK, h.modelObject())
}

// health answers 200 while requests can be served, which includes the time in which a worker is being replaced.
func (h *handler) health(c *conn) error {
	if err := h.engine.Health(); err != nil {
		return newError(http.StatusServiceUnavailable, "unavailable", "", "%v", err)
	}
	stats := h.engine.Stats()
	return c.writeJSON(http.StatusOK, map[string]any{
		"status": "ok", "running": stats.Running, "waiting": stats.Waiting, "workers": append([]Worker{}, stats.Workers...),
		"epoch": stats.Epoch, "placement": stats.Placement,
	})
}
