package ops

const (
	// mostDirect is the size up to which the members of a group send all frames to each other directly. A gateway would
	// save them too few frames to pay for its detour.
	mostDirect = 4
	// MostHosts is the largest number of hosts for which a gateway has room.
	MostHosts = 480
)

// ByHost reports whether the members of a group announce their holds by host, and use gateways (package collectives).
func ByHost(members, hosts int) bool {
	return members > mostDirect && hosts > 1 && hosts <= min(members/2, MostHosts)
}
