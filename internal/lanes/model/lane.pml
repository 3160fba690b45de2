/* One lane of dispatch and combine in kernels. Odd operations are dispatches, and even ones combines.
 *
 * Each GPU runs without its host. A view change may begin at any time and evict any ranks. An evicted rank's
 * GPU either halts or runs on. Paxos is one atomic step. Memory is sequentially consistent: the litmus tests
 * beside the kernels cover the fences.
 *
 * N ranks run OPS operations in session 0, through up to VIEWS view changes. NEXT says what follows:
 *   NOTHING
 *   MASK     Each rank changes its session when it likes, also after it has gone out. The last rank is then
 *            alone, and the others are together.
 *   JOIN     Process N replaces the last rank, which may still run. The survivors have drained their GPUs, but
 *            may seal another dispatch in session 0 before they learn of the admission.
 * The next session has one step and no view change. MUTATION 0 is the protocol; check.sh names the others. */
#define NOTHING 0
#define MASK 1
#define JOIN 2
#define ALL ((1 << N) - 1)
#define HAS(set, r) (((set) >> (r)) & 1)
#define RANK(p) ((p) - (p) / N)
#define MY_PROCESS ((_pid - 1) / 2)
#define CLOSED 255
#define FOREVER 255
#define JUNK 255
#define STAMP (8 * session + op)

/* In each process's outbox. The first three are one word. */
byte seal[4], serves[4] = ALL;
bit withdrawn[4];
byte kept[16];              /* by owner and reader: the seal of their last combine */
byte tokens[4];             /* the stamp of the operation whose tokens the outbox holds */
byte results[16];           /* the same for its results, by owner and source */
byte partTag[16];           /* the session for which it holds those results */

/* In each rank's page for session 0. */
byte completing[4];         /* written by the GPU */
byte control[4];            /* written by the host: the epoch, or CLOSED */
byte table[4];              /* written by the host: the epoch up to which it has copied last[] */

/* Agreed by Paxos. */
byte epoch, members = ALL, promised, progress[N];
byte last[4] = FOREVER;     /* the last operation that includes a rank */
byte lostIn[4] = FOREVER;   /* the epoch that says so */
byte admitted;              /* the processes of the session after the join */

/* For the checks. */
byte halted, gaveUp, finished, finishedNext, used[N * OPS];
hidden byte p, cut;

#define IS_CUT(r) (session == 0 && lostIn[r] <= copied)
#define REACHED(r) (seal[r] == STAMP || seal[r] == STAMP + 1 || MUTATION == 12 && seal[r] > STAMP)
#define STANDS(r) (!withdrawn[r] || IS_CUT(r) && MUTATION != 14 || MUTATION == 11)
#define SEALED(r) (!HAS(set, r) || REACHED(r) && STANDS(r) || kept[4 * r + RANK(me)] == STAMP)
#define DROPPED_BY(r) (HAS(set, r) && seal[r] / 8 == session && !HAS(serves[r], me))
#define DISPATCH (op - 1 + op % 2)
#define MAY_READ(r) (!HAS(halted, r) && !(IS_CUT(r) && (MUTATION == 16 -> op : DISPATCH) > last[r]))
#define READS(r) (MAY_READ(r) && seal[r] == DISPATCH && HAS(serves[r], me) && !withdrawn[r])
#define ALL_SEALED (SEALED(0) && SEALED(1) && SEALED(2) && SEALED(3))
#define DROPPED (DROPPED_BY(0) || DROPPED_BY(1) || DROPPED_BY(2) || DROPPED_BY(3))
#define REUSED_BY(r) (HAS(set, r) && partTag[4 * r + RANK(me)] != session)
#define REUSED (op % 2 == 0 && MUTATION != 17 && (REUSED_BY(0) || REUSED_BY(1) || REUSED_BY(2) || REUSED_BY(3)))
#define NEW_VIEW (session == 0 && control[me] != CLOSED && control[me] != known)
#define SURVIVES (session > 0 || HAS(members, me))

inline chooseSet() {
  for (p : 0 .. N - 1) { set = (IS_CUT(p) && op > last[p] -> set & ~(1 << p) : set) }
}

proctype gpu(byte me) provided (!HAS(halted, MY_PROCESS)) {
  byte session, op = 1, set = ALL, known, copied;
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
  d_step {
    seal[me] = STAMP; serves[me] = set; withdrawn[me] = 0;
    completing[me] = (MUTATION == 7 -> op : completing[me])
  }
  d_step {
    for (p : 0 .. N) {
      if
      :: op % 2 == 0 && HAS(set, p) && MUTATION != 9 -> kept[4 * me + RANK(p)] = STAMP
      :: else
      fi
    }
    chooseSet(); skip
  }
gate:
  if
  :: session > 0 && ALL_SEALED
#if MUTATION == 1
  :: ALL_SEALED && control[me] == known && !DROPPED -> completing[me] = op
#else
  :: d_step { session == 0 && ALL_SEALED -> completing[me] = op }
     if
     :: control[me] == known && ALL_SEALED && (!DROPPED || MUTATION == 5)
     :: NEW_VIEW || !ALL_SEALED -> goto gate
     :: DROPPED || DEADLINES && !HAS(members, me) && control[me] == CLOSED -> goto out
     fi
#endif
  :: d_step { NEW_VIEW -> known = control[me] }
     d_step { copied = table[me]; chooseSet(); skip }
     goto gate
#if DEADLINES /* its deadline passes, or its host has learned of its eviction */
  :: atomic { session == 0 && (epoch < VIEWS || !HAS(members, me)) -> gaveUp = gaveUp | 1 << me; goto out }
#endif
#if MUTATION == 4
  :: d_step { me != 0 && !SEALED(0) -> set = set & ~1 } goto gate
#endif
  fi;
  d_step {
    for (p : 0 .. N - 1) {
      kept[4 * me + p] = (HAS(serves[me] & ~set, p) && MUTATION != 15 -> 0 : kept[4 * me + p])
    }
    for (p : 0 .. N) {
      partTag[4 * me + RANK(p)] = (op % 2 && HAS(set, p) -> session : partTag[4 * me + RANK(p)])
    }
    serves[me] = set;
    if
    :: session == 0 && HAS(members, me) ->
       used[me * OPS + op - 1] = set;
       for (p : 0 .. N - 1) { /* survivors agree */
         assert(used[p * OPS + op - 1] == 0 || used[p * OPS + op - 1] == set)
       }
    :: else
    fi;
    skip
  }
  atomic {
    d_step { /* gather or sum */
      assert(op % 2 || !junk); /* not even an evicted rank passes the gate after it has gathered junk */
      for (p : 0 .. N) {
        junk = junk || HAS(set, p) && (op % 2 -> tokens[p] : results[4 * p + RANK(me)]) != STAMP;
        junk = junk || MUTATION == 8 && HAS(set & halted, p)
      }
      assert(!(junk && SURVIVES)); /* a survivor reads the right data */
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
    withdrawn[me] = 1;
    tokens[me] = (MUTATION == 6 -> JUNK : tokens[me]);
    set = 0; known = 0; junk = false;
    if
    :: NEXT != MASK -> goto stop
    :: else
    fi
  }
  !(READS(0) || READS(1) || READS(2)) || MUTATION == 10; /* the host restarts the lane */
next:
  atomic {
    op = 1; set = 0; known = 0; copied = 0; junk = false;
    if
    :: NEXT == MASK && me < N - 1 -> session = 1; set = ALL >> 1
    :: NEXT == MASK && me == N - 1 -> session = 2; set = 1 << me
    :: NEXT == JOIN && HAS(admitted, me) -> session = 1; set = admitted;
       if
       :: me < N -> tokens[me] = STAMP; seal[me] = OPS + 1
       :: true
       fi
    fi
  }
  goto send;
stop:
  atomic { op = 0; set = 0; known = 0; copied = 0; junk = false }
}

proctype host(byte me) provided (HAS(members, MY_PROCESS)) {
  do
#if MUTATION == 2
  :: d_step { epoch < VIEWS -> progress[me] = completing[me] }
     d_step { control[me] = CLOSED; promised = promised | 1 << me }
#else
  :: d_step { epoch < VIEWS -> control[me] = CLOSED }
     d_step { progress[me] = completing[me]; promised = promised | 1 << me }
#endif
     d_step { epoch > table[me] -> table[me]++ }
     control[me] = table[me]
  od
}

/* Those who have promised stay. The cut is the highest of their progress, as in fault/cut.go. */
inline commit(halt) {
  cut = (MUTATION == 3 -> FOREVER : 0);
  for (p : 0 .. N - 1) {
    cut = (HAS(stay, p) && (MUTATION == 3 -> progress[p] < cut : progress[p] > cut) -> progress[p] : cut);
    progress[p] = 0
  }
  epoch++;
  for (p : 0 .. N - 1) {
    if
    :: HAS(members & ~stay, p) -> last[p] = cut; lostIn[p] = epoch
    :: else
    fi
  }
  for (p : 0 .. N * OPS - 1) { used[p] = (HAS(stay, p / OPS) -> used[p] : 0) }
  halted = (halt -> ALL & ~stay : halted);
  members = stay; promised = 0; stay = 0
}

init {
  byte stay;
  atomic {
    for (stay : 0 .. N - 1) { run gpu(stay); run host(stay) }
    stay = 0;
#if NEXT == JOIN
    run gpu(N)
#endif
  }
  do
  :: d_step { promised & ~gaveUp -> stay = promised & ~gaveUp; commit(true) }
  :: d_step { promised & ~gaveUp -> stay = promised & ~gaveUp; commit(false) }
  :: d_step { NEXT == JOIN && !admitted && !HAS(members, N - 1) && !(members & ~finished) ->
       admitted = members | 1 << N }
  :: timeout -> /* no survivor waits for ever */
     assert((members & ~gaveUp & ~finished) == 0);
     assert((admitted & ~finishedNext) == 0);
     assert(NEXT != MASK || halted || finishedNext == ALL);
     break
  od
}
