package transfer

import (
	"context"

	"github.com/serry-project/serry/internal/base/engineport"
	"github.com/serry-project/serry/internal/transport/peernet"
)

func init() {
	engineport.Handle = func(engine any, handler func(context.Context, []byte) ([]byte, error)) {
		engine.(*Engine).channel.Handle(methodPort, func(ctx context.Context, _ peernet.Address, request []byte) ([]byte, error) {
			return handler(ctx, request)
		})
	}
	engineport.Call = func(ctx context.Context, peer any, request []byte) ([]byte, error) {
		return peer.(*Peer).call(ctx, methodPort, request)
	}
}
