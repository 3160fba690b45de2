package mutate

// Guards lists mutations that each remove a check against silently wrong data, in the store and
// in expert parallelism. A short test must notice each one.
var Guards = []Mutation{
	{
		Name: "a get does not check its lease", Property: "store guarantee 1", File: "store/get.go",
		Test: "store TestGetFailsIfItsLeaseHasExpired",
		Old:  "current := s.Valid()",
		New:  `current := s.Valid() || broken.Is("a get does not check its lease")`,
	},
	{
		Name: "an abandoned put is not fenced", Property: "store guarantee 4", File: "store/internal/catalog/put.go",
		Test: "store/internal/catalog TestAbandonedSpaceWaitsForItsFence",
		Old:  "	case e.Action == protocol.Abandon:\n",
		New: `	case e.Action == protocol.Abandon && broken.Is("an abandoned put is not fenced"):
	case e.Action == protocol.Abandon:
`,
	},
	{
		Name: "an object is evicted while it is read", Property: "store leases", File: "store/internal/catalog/leases.go",
		Test: "store/internal/catalog TestLeasedObjectIsNotEvicted",
		Old:  "bool { return o.readers > 0 }",
		New:  `bool { return o.readers > 0 && !broken.Is("an object is evicted while it is read") }`,
	},
	{
		Name: "weights from storage are not compared", Property: "identical output", File: "ep/elastic/worker.go",
		Test: "ep/elastic TestChangedWeightsInStorageAreNotLoaded",
		Old:  "!want.matches(loaded.size(), sum)",
		New:  `!want.matches(loaded.size(), sum) && !broken.Is("weights from storage are not compared")`,
	},
	{
		Name: "ranks may differ in RoundScales", Property: "mismatches are reported", File: "ep/config.go",
		Test: "ep TestRanksMustAgreeOnRoundScales",
		Old:  "number[c.RoundScales]",
		New:  `number[c.RoundScales && !broken.Is("ranks may differ in RoundScales")]`,
	},
}
