// Package bootstrap is how a process gets into a world. A Finder learns from the rendezvous or from invitations which world that
// is. A Founder starts it together with the other initial ranks, and a Seeker finds a member of a running one. Register keeps the
// rendezvous up to date afterwards.
//
// The rendezvous has, under "serry/" and Config.Name:
//
//	world         the identity of the world. Who finds none makes one; one of which nobody is left is replaced by the next
//	declined      why a founder cannot take part, if it came before there was a world to say it in
//	ID/rank/N     the address of the process of rank N in the world ID
//	ID/previous   the identity of the world that this one replaced, because its members seemed to be gone
//	ID/waiting/N  in a stateless job, counts up while a process of rank N reaches no member (waiters.go)
//	ID/founded    there once it is decided what becomes of the world: "=" and the nonces of its founders (founder.go), or
//	              "+": it runs, and its members have told a rendezvous that did not know it;
//	              "!" and a reason: it is not founded. Without a reason: because another one runs
//
// So each start of a rank does the same: it enters the world that runs, and founds one with the others if none does. A
// rendezvous may end and come back at any time: each member tells it of the world again (Register), within seconds. What others
// have begun there meanwhile has not all ranks, is closed, and they enter too. Only who has Config.Rejoin never begins a world,
// and a worker of torchrun never enters one that runs (round.go).
//
// If all ranks are started once more while members live, and the rendezvous has just forgotten them, there are two worlds: a
// founding takes less than a second. Register can only warn then. Who starts all ranks anew ends the old ones first.
package bootstrap
