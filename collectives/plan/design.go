package plan

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// Recursive halving does not need AnyOrder. If the distance doubles from 1 while the slices halve, the sums are those of the fixed
// tree. Rabenseifner's algorithm changes the order only because it folds the ranks onto a power of two. Halving and doubling follow
// the tree with its absent ranks, at the cost of uneven load. Likewise, a host whose ranks are not one subtree sends a partial sum per
// subtree.
//
// Bruck's all_to_all carries only small parts. Only sender and receiver know a part's size, so no choice by size is the same on all
// ranks. Lengths and parts of up to 256 bytes take log p hops, and larger parts go directly. Rejected: choosing by the form of the
// call, which may differ between ranks.
