package fault

// quorum reports whether these voters can choose the view after v without a witness. They must be more than half of its members, or
// exactly half including the lowest rank. Any two quorums of a view have a member in common.
func quorum(v View, voters Set) bool {
	return majority(v, voters) || exactlyHalf(v, voters) && voters.Has(v.Members[0].Slot)
}

func majority(v View, voters Set) bool { return 2*countMembers(v, voters) > len(v.Members) }

func exactlyHalf(v View, voters Set) bool {
	return 2*countMembers(v, voters) == len(v.Members) && len(v.Members) > 0
}

func countMembers(v View, ranks Set) (n int) {
	for _, p := range v.Members {
		if ranks.Has(p.Slot) {
			n++
		}
	}
	return n
}

// enough reports whether these votes decide a phase of a ballot. In a world with a witness, its vote breaks a tie, and the lowest
// rank does not.
func (e *env) enough(votes Set, witnessVoted bool) bool {
	if e.cfg.Witness {
		return majority(e.view, votes) || witnessVoted && exactlyHalf(e.view, votes)
	}
	return quorum(e.view, votes)
}

// mayDecide reports whether these members are a quorum, or would be one together with the witness.
func (e *env) mayDecide(voters Set) bool { return e.enough(voters, true) }
