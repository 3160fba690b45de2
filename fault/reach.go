package fault

// reach answers who reaches whom, from what the members say about each other.

// unlink returns whom to drop so that the rest is mutually connected, in the order in which they are dropped. silent
// gives, for a member that has reported, whom it does not hear. A link is broken when both of its ends say so: one that
// merely does not answer is not judged here. Of those with a broken link the one with the fewest working links goes (the
// highest slot on a tie); for this count one end's word is enough.
func disconnected(members Set, silent map[int]Set) (drop []int) {
	mute := func(a, b int) bool { s, ok := silent[a]; return ok && s.Has(b) }
	any := false
	for a, s := range silent {
		if any || !members.Has(a) {
			continue
		}
		s = s.And(members)
		for b := s.Next(0); b >= 0 && !any; b = s.Next(b + 1) {
			any = mute(b, a)
		}
	}
	if !any {
		return nil
	}
	slots := members.Slots()
	for {
		worst, least := -1, 0
		for _, a := range slots {
			if !members.Has(a) {
				continue
			}
			broken, working := false, 0
			for _, b := range slots {
				if a == b || !members.Has(b) {
					continue
				}
				ab, ba := mute(a, b), mute(b, a)
				if ab && ba {
					broken = true
				}
				if !ab && !ba {
					working++
				}
			}
			if broken && (worst < 0 || working <= least) {
				worst, least = a, working
			}
		}
		if worst < 0 {
			return drop
		}
		drop = append(drop, worst)
		members.Del(worst)
	}
}
