package etcdclient

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// Each etcd member has a client of its own. The library sends requests to the members in turn and keeps using a member that is cut off from
// the others, so a third of all requests fail. serry sticks to one member, and also asks the next when that one is slow. Every request must
// therefore be safe to run twice, and the store's master numbers its transactions.
//
// serry logs in to etcd itself. The client library sends the expired token along with a new login, which etcd 3.4 always refuses. A vote at
// the witness has only a fraction of a second, so serry also tries to reconnect every second and before each request.
