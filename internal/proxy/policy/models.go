package policy

import "slices"

// Offer lists the models and adapters that a server reports.
type Offer struct {
	Role     Role
	Models   []string // the names of its model; none if they are unknown
	Adapters []string
	Leaving  bool // it is drained, or no longer listed
}

// Lists reports whether the server has a model or an adapter with this name.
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

// Unfit returns the indices of the servers that must not get a request for the named model or adapter.
//
// If a server lists the name, the servers of the same role that do not list it are unfit, even while it is down. The client then gets 503,
// instead of 404 or another model's answer. If no server of a role lists the name, any of them may get the request, because SGLang accepts
// every name. However, a prefiller and a decoder with different models would compute nonsense, so the prefillers of one model are never
// paired with the decoders of another.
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
