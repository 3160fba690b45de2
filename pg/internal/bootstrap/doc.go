// Package bootstrap gets a process into a world. A Finder identifies the world, from the rendezvous or from invitations. A Founder starts
// a new world together with the other initial ranks, and a Seeker finds a member of a running one. Register keeps the rendezvous up to
// date afterwards.
//
// The rendezvous has these keys, under "serry/" and Config.Name:
//
//	world         the identity of the world. A process proposes one if there is none, or if all its members are gone
//	declined      why a founder cannot take part, if it found that out before any world was proposed
//	ID/rank/N     the address of the process of rank N in the world ID
//	ID/previous   the identity of the world that this one replaced, because its members seemed to be gone
//	ID/refused/J  set once a rank of the scheduler's job J has found that the world belongs to another job (job.go)
//	ID/waiting/N  in a stateless job, counts up while a process of rank N reaches no member (waiters.go)
//	ID/founded    set once the fate of the world is decided: "=" and the nonces of its founders (founder.go), or
//	              "+": it is running, and its members have registered it at a rendezvous that had lost it;
//	              "!" and a reason: it will not be founded. An empty reason means that another world is running
//
// Every start of a rank therefore does the same: it joins the running world, or founds one with the other ranks if none is running. The
// rendezvous may restart at any time. Each member then registers the world again within seconds. A world that other processes have
// proposed meanwhile lacks some ranks, so it is closed, and those processes join the running one. There are two exceptions: a process with
// Config.Rejoin never proposes a world, and a worker of torchrun replaces the world of an earlier round instead of joining it (round.go).
//
// If all ranks are started again while members are alive, and the rendezvous has just lost its data, two worlds result, because founding
// takes less than a second. Register can then only log a warning. Stop the old ranks before starting all of them again.
package bootstrap
