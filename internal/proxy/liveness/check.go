package liveness

import "time"

// Answer is how a health check has ended.
type Answer uint8

// The answers.
const (
	OK          Answer = iota
	Late               // the server has accepted the connection, and has not answered in time
	BadStatus          // the server has answered with an error
	Refused            // nothing listens at the address
	Unreachable        // any other error of the network
)

// Claim is what an instance says about itself.
type Claim uint8

// The claims.
const (
	NoClaim      Claim = iota
	SaysPaused         // for a weight update, or by an operator
	SaysDraining       // it finishes its requests, and then exits
	SaysFaulted        // vLLM's fault tolerance has paused its group
	SaysDead           // its engine is dead, or its group has removed it
)

// Report is the content of an answer to a health check.
type Report struct {
	At       time.Time // when it arrived; zero if there is no report
	Claim    Claim
	HasSteps bool          // the plugin has reported Silence
	Silence  time.Duration // how long the engine has had requests without making a step
}

// Check is a health check, with everything else that the driver has learned since the previous one.
type Check struct {
	Began, Now time.Time
	Answer     Answer
	Report     Report    // if Answer is Late, it may come from the overdue answer to an earlier check
	Progress   time.Time // when the engine last gave any request a token
	Restarted  bool      // another process than before has answered

	VLLM    bool  // its /health does not wait for running work, and it answers probes in any role
	Counted bool  // it has counters that show its progress on all requests
	Probe   Probe // the state of the latest probe

	HasLoad  bool // the engine has reported Waiting
	Waiting  int  // the requests in its queue, of all clients
	Deferred int  // those of them that wait for something other than room, such as their KV blocks
}
