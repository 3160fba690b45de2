package etcdclient

// Design decisions of this package, with their reasons. RATIONALE.md has those of the whole system.
//
// Each member of an etcd has a client of its own. The library sends requests to the members in turn and keeps a member that is cut off
// from the others, so a third of all requests fail. serry keeps to one member, and asks the next when that is slow. Every request must
// therefore be safe to run twice, and the store's master numbers its transactions.
//
// serry logs in to etcd itself. The client library sends the expired token along with a new login, which etcd 3.4 refuses for ever. A
// vote has only a fraction of a second, so serry also reconnects every second and before each request.
