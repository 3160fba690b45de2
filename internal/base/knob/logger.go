package knob

import (
	"log/slog"
	"os"
)

// Logger returns log, or else one that writes to stderr at the level of SERRY_LOG.
func Logger(log *slog.Logger) *slog.Logger {
	var level slog.Level
	switch {
	case log != nil:
		return log
	case level.UnmarshalText([]byte(Log.Value())) != nil: // the value is "off"
		return slog.New(slog.DiscardHandler)
	}
	return slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: level}))
}
