package pg

import (
	"github.com/serry-project/serry/internal/base/keyfile"
	"github.com/serry-project/serry/internal/observe/status/probe"
	"github.com/serry-project/serry/pg/internal/bootstrap"
	"github.com/serry-project/serry/pg/internal/telemetry"
)

// Invited returns the member at which `serry status` starts to query a world, given an invitation from World.Invite.
func Invited(invite string) (from probe.Source, err error) {
	if _, err := keyfile.OpenSecret("", nil); err != nil {
		return from, err
	}
	id, addr, err := bootstrap.ParseInvite(invite)
	if err != nil {
		return from, err
	}
	m, err := bootstrap.MemberOf(0, addr)
	if err != nil {
		return from, err
	}
	return probe.Source{World: id.World, Key: id.Key(), Ask: []probe.Member{telemetry.Member(&m)}}, nil
}
