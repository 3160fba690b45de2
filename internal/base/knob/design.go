package knob

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// Unknown SERRY_ variables only warn. Kubernetes sets such variables for any Service named serry-*. All size units are powers of 1024:
// tools disagree about 1G, and the larger reading is the safe one for a cap.
