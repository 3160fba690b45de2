/* One lane of dispatch and combine in kernels. Odd operations are dispatches, and even ones combines.
 *
 * Each GPU runs without its host. A view change may come at any time and evict any ranks, and each host learns of it
 * in its own time. An evicted rank's GPU either halts or runs on. Paxos is one atomic step. Memory is sequentially
 * consistent: ORDERING.md beside the kernels covers the fences.
 *
 * N ranks run OPS operations in session 0, through up to VIEWS view changes. With DEADLINES, a gate may give up, and
 * a view change may fail the session. NEXT says what follows:
 *   NOTHING
 *   MASK     Each rank changes its session when it likes, also after it has gone out. The last rank is then
 *            alone, and the others are together.
 *   JOIN     Process N replaces the last rank, which may still run. The survivors have drained their GPUs.
 * The next session has one step and no view change. MUTATION 0 is the protocol; check.sh names the others. */
#define NOTHING 0
#define MASK 1
#define JOIN 2
#define ALL ((1 << N) - 1)
#define HAS(set, r) (((set) >> (r)) & 1)
#define RANK(p) ((p) - (p) / N)
#define MY_PROCESS (_pid - 1)
#define JUNK 255
#define STAMP (8 * session + op)

/* In each process's outbox. A seal and its bit in closed are one word. */
byte seal[8];               /* by session and process: the last operation that it has sealed */
byte closed;                /* the processes whose seal of session 0 is closed */
byte flags[32];             /* by process, half and rank: the stamp that the rank has pushed */
byte tokens[4];             /* the stamp of the operation whose tokens the outbox holds */
byte results[16];           /* the same for its results, by owner and source */
byte partTag[16];           /* the session for which it holds those results */

/* Agreed by Paxos. A gate that reads its page may see any earlier view, so it may ignore the present one. */
byte epoch, members = ALL;
bool failed;
byte told = ALL;            /* the members up to the failure, after which a page says nothing else */
byte admitted;              /* the processes of the session after the join */

/* For the checks. */
byte halted, gaveUp, finished, finishedNext, used[OPS];
hidden byte p;

#define SEAL(r) seal[(session > 0 && MUTATION != 9 -> 4 : 0) + (r)]
#define FLAG(to, r) flags[8 * (to) + 4 * (op % 2) + RANK(r)]
#define FLAGGED(r) (!HAS(set, r) || r == me || FLAG(me, r) == STAMP || MUTATION == 12 && FLAG(me, r) > STAMP)
#define ALL_FLAGGED (FLAGGED(0) && FLAGGED(1) && FLAGGED(2) && FLAGGED(3))
#define REACHED(r) ((SEAL(r) == op || SEAL(r) == op + 1) && (MUTATION != 14 || !HAS(closed, r)))
#define AWAITED(r) (HAS(set & ~present & ~absent, r) && r != me)
#define ALL_REACHED ((set & ~present & ~absent & ~(1 << me)) == 0)
#define LOST(r) (session == 0 && !HAS((MUTATION == 19 -> members : told), r))
#define IS_CLOSED (session == 0 && HAS(closed, me))
#define DISPATCH (op - 1 + op % 2)
#define MAY_READ(r) (r != me && r < N && op > 0 && !HAS(halted | closed, r) && (MUTATION != 16 || HAS(members, r)))
#define GATHERS(r) (MAY_READ(r) && seal[r] == DISPATCH && MUTATION != 10)
#define IS_LATE(r) (MAY_READ(r) && seal[r] < DISPATCH && !(failed && HAS(told, me)) && MUTATION != 11)
#define REUSED_BY(r) (HAS(set, r) && partTag[4 * r + RANK(me)] != session)
#define REUSED (op % 2 == 0 && MUTATION != 17 && (REUSED_BY(0) || REUSED_BY(1) || REUSED_BY(2) || REUSED_BY(3)))
#define SURVIVES (session > 0 || HAS(members, me))

/* LOOK is a long wait's look at the seal of rank r. */
#if MUTATION == 1
#define CLOSE(r) d_step { AWAITED(r) && LOST(r) && !REACHED(r) -> absent = absent | 1 << r } closed = closed | 1 << r
#elif MUTATION == 3
#define CLOSE(r) d_step { AWAITED(r) && LOST(r) -> absent = absent | 1 << r; closed = closed | 1 << r }
#else
#define CLOSE(r) d_step { AWAITED(r) && (LOST(r) || MUTATION == 4 && session == 0) && !REACHED(r) -> \
  absent = absent | 1 << r; closed = closed | 1 << r }
#endif
#define LOOK(r) :: d_step { AWAITED(r) && REACHED(r) && MUTATION != 15 -> present = present | 1 << r } :: CLOSE(r)

/* push is the store of one flag. The others may never follow. */
inline push(r) {
  d_step { FLAG(r, me) = (HAS(set, r) && r != me -> STAMP : FLAG(r, me)) }
}

proctype gpu(byte me) provided (!HAS(halted, MY_PROCESS)) {
  byte session, op = 1, set = ALL, present, absent;
  bool junk;
  if
  :: me == N -> goto next
  :: else
  fi;
send:
  atomic { skip; d_step { /* stage or pack */
    for (p : 0 .. N) {
      if
      :: op % 2 == 0 && (HAS(set, p) || MUTATION == 13) -> results[4 * me + RANK(p)] = (junk -> JUNK : STAMP)
      :: else
      fi
    }
    tokens[me] = (op % 2 -> STAMP : tokens[me])
  } }
#if MUTATION == 2
  push(0); push(1); push(2);
#endif
  atomic { /* the compare-and-swap */
    if
    :: IS_CLOSED && MUTATION != 5 -> op--; goto out
    :: else -> SEAL(me) = op; assert(op % 2 || !junk || failed) /* no peer gets results of junk */
    fi
  }
  push(0); push(1);
#if N > 2
  push(2);
#endif
#if NEXT == JOIN
  push(N);
#endif
  do
  :: atomic { ALL_FLAGGED || MUTATION == 7 && op % 2 -> present = 0; absent = 0; break }
  :: atomic { ALL_REACHED && (!IS_CLOSED || MUTATION == 18) -> set = set & ~absent; present = 0; absent = 0; break }
  LOOK(0)
  LOOK(1)
  LOOK(2)
#if NEXT == JOIN && N > 2
  LOOK(3)
#endif
  :: atomic { session == 0 && (failed || !HAS(members, me)) || IS_CLOSED -> present = 0; absent = 0; goto out } /* its host or a peer says so */
#if DEADLINES
  :: atomic { session == 0 && epoch < VIEWS -> gaveUp = gaveUp | 1 << me; present = 0; absent = 0; goto out }
#endif
  od;
  atomic { skip; d_step {
    for (p : 0 .. N) {
      partTag[4 * me + RANK(p)] = (op % 2 && HAS(set, p) -> session : partTag[4 * me + RANK(p)])
    }
    if
    :: session == 0 -> /* all that pass agree, evicted or not, and none has dropped a survivor by itself */
       assert(used[op - 1] == 0 || used[op - 1] == set);
       assert((members & ~set) == 0);
       used[op - 1] = set
    :: else
    fi;
    skip
  } }
  atomic {
    d_step { /* gather or sum */
      assert(op % 2 || !junk); /* no rank passes the gate of a combine after it has gathered junk */
      for (p : 0 .. N) {
        junk = junk || HAS(set, p) && (op % 2 -> tokens[p] : results[4 * p + RANK(me)]) != STAMP;
        junk = junk || MUTATION == 8 && HAS(set & halted, p)
      }
      assert(!(junk && SURVIVES) || failed && session == 0 && op % 2); /* a survivor reads the right data */
      assert(op % 2 || !junk || REUSED); /* so does the sum of an evicted rank, or it goes out */
      assert(!(REUSED && SURVIVES))
    }
    if
    :: REUSED -> goto out
    :: else
    fi;
    if
    :: op < (session -> 2 : OPS) -> op++; goto send
    :: session == 0 && op == OPS -> finished = finished | 1 << me; goto next
    :: else -> finishedNext = finishedNext | 1 << me; goto stop
    fi
  }
out:
  atomic {
    closed = closed | 1 << me;
    tokens[me] = (MUTATION == 6 -> JUNK : tokens[me]);
    set = 0; junk = false;
    if
    :: NEXT != MASK -> goto stop
    :: else
    fi
  }
  do /* the host restarts the lane */
  :: !(GATHERS(0) || GATHERS(1) || GATHERS(2) || IS_LATE(0) || IS_LATE(1) || IS_LATE(2)) -> break
#if DEADLINES /* a rank is later than the timeout; the others will evict it */
  :: d_step { IS_LATE(0) && epoch < VIEWS -> closed = closed | 1; gaveUp = gaveUp | 1 }
#endif
  od;
next:
  atomic {
    op = 1; set = 0; junk = false;
    if
    :: NEXT == MASK && me < N - 1 -> session = 1; set = ALL >> 1
    :: NEXT == MASK && me == N - 1 -> session = 2; set = 1 << me
    :: NEXT == JOIN && HAS(admitted, me) -> session = 1; set = admitted
    fi
  }
  goto send;
stop:
  atomic { op = 0; set = 0; junk = false }
}

/* The ranks in stay are a view's members. One that has given up leaves the world. */
inline commit(stay, halt) {
  epoch++;
  halted = (halt -> halted | members & ~(stay) : halted);
  members = members & (stay);
  told = (failed -> told : members)
}

#define CHANGE(stay) \
  :: d_step { epoch < VIEWS && members & (stay) && !(members & (stay) & gaveUp) -> commit(stay, true) } \
  :: d_step { epoch < VIEWS && members & (stay) && !(members & (stay) & gaveUp) -> commit(stay, false) }

init {
  byte r;
  atomic {
    for (r : 0 .. N - 1) { run gpu(r) }
    r = 0;
#if NEXT == JOIN
    run gpu(N)
#endif
  }
  do
  CHANGE(1)
  CHANGE(2)
  CHANGE(3)
#if N > 2
  CHANGE(4)
  CHANGE(5)
  CHANGE(6)
#endif
#if DEADLINES
  :: d_step { epoch < VIEWS && !failed && !admitted -> epoch++; failed = true }
#endif
  :: d_step { NEXT == JOIN && !admitted && !failed && !HAS(members, N - 1) && !(members & ~finished) ->
       admitted = members | 1 << N; epoch = VIEWS }
  :: timeout -> /* no survivor waits for ever */
     assert(failed || (members & ~gaveUp & ~finished) == 0);
     assert((admitted & ~finishedNext) == 0);
     assert(NEXT != MASK || halted || finishedNext == ALL);
     break
  od
}
