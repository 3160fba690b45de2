package policy

import "slices"

// Offer is what a server says that it can serve.
type Offer struct {
	Role     Role
	Models   []string // the names of its model; none if they are unknown
	Adapters []string
	Leaving  bool // it is drained, or no longer listed
}

// Lists reports whether the server has a model or an adapter of some name.
func (o *Offer) Lists(name string) bool {
	return slices.Contains(o.Models, name) || slices.Contains(o.Adapters, name)
}

// Model returns the first name of the server's model, or "".
func (o *Offer) Model() string {
	if len(o.Models) == 0 {
		return ""
	}
	return o.Models[0]
}

// Unfit returns the indices of the servers that must not get a request for a model or an adapter.
//
// If a server lists the name, the others of its role are unfit, even while it is down: the client then gets 503, and not another
// model's answer or 404. If none of a role lists it, any may get it, because SGLang accepts every name. But a prefiller and a
// decoder of different models would compute nonsense, so the pairs of one model are not mixed with those of another.
func Unfit(offers []*Offer, name string) (unfit []int) {
	if !slices.ContainsFunc(offers, func(o *Offer) bool { return o.Model() != offers[0].Model() || o.Lists(name) != offers[0].Lists(name) }) {
		return nil
	}
	type kind struct {
		role  Role
		model string
	}
	exists, listedBy, listedWith, adapter := map[kind]bool{}, map[Role]bool{}, map[string]bool{}, false
	for _, o := range offers {
		exists[kind{o.Role, o.Model()}] = true
		if isAdapter := slices.Contains(o.Adapters, name); o.Lists(name) && !(isAdapter && o.Leaving) {
			listedBy[o.Role], listedWith[o.Model()], adapter = true, true, adapter || isAdapter
		}
	}
	paired := func(o *Offer) bool {
		return o.Model() != "" && exists[kind{Prefill, o.Model()}] && exists[kind{Decode, o.Model()}]
	}
	if first := slices.IndexFunc(offers, paired); len(listedWith) == 0 && first >= 0 {
		listedWith[offers[first].Model()] = true
	}
	for i, o := range offers {
		known := o.Model() != "" || adapter
		if !o.Lists(name) && (listedBy[o.Role] && known || paired(o) && !listedWith[o.Model()]) {
			unfit = append(unfit, i)
		}
	}
	return unfit
}
