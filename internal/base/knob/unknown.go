package knob

import (
	"regexp"
	"slices"
	"strings"
)

// reserved lists the prefixes of the variables that tests pass to their child processes. They cause no warning.
var reserved = []string{prefix + "TEST_", prefix + "HARNESS_"}

func isReserved(name string) bool {
	return slices.ContainsFunc(reserved, func(r string) bool { return strings.HasPrefix(name, r) })
}

// serviceLink matches the variables that Kubernetes sets in every pod for each Service of the namespace.
var serviceLink = regexp.MustCompile(`_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?)?)$`)

// Warnings returns one line for each SERRY_ variable that is set but unknown, since a misspelt name would otherwise do nothing.
func Warnings() []string { return unknown(environ()) }

func unknown(environ []string) (lines []string) {
	inPod := slices.ContainsFunc(environ, func(kv string) bool { return strings.HasPrefix(kv, "KUBERNETES_SERVICE_HOST=") })
	for _, kv := range environ {
		name, _, _ := strings.Cut(kv, "=")
		if !strings.HasPrefix(name, prefix) || has(name) || isReserved(name) || inPod && serviceLink.MatchString(name) {
			continue
		}
		hint := "serry env lists the known ones"
		if near := nearest(name); near != "" {
			hint = "did you mean " + near + "?"
		}
		lines = append(lines, "ignoring unknown variable "+name+"; "+hint)
	}
	slices.Sort(lines)
	return lines
}

// nearest returns the known variable that name most likely stands for, or "": one within a few typing errors, or else one whose
// name contains it.
func nearest(name string) (best string) {
	typed := strings.ToUpper(strings.TrimPrefix(name, prefix))
	least, longer := min(len(typed)/3, 3)+1, ""
	for _, k := range table {
		known, ours := strings.CutPrefix(k.Name(), prefix)
		if !ours {
			continue
		}
		if d := editDistance(typed, known); d < least {
			best, least = k.Name(), d
		}
		if longer == "" && len(typed) >= 3 && (strings.Contains(known, typed) || typed == known+"_LEVEL") {
			longer = k.Name()
		}
		if stem, ok := strings.CutSuffix(typed, "_TIMEOUT"); ok && known == stem+"_LIMIT" || letters(typed) == letters(known) {
			return k.Name()
		}
	}
	if best == "" {
		return longer
	}
	return best
}

// letters returns the sorted letters of a name, so that names with swapped letters compare equal.
func letters(name string) string {
	b := []byte(name)
	slices.Sort(b)
	return string(b)
}

// editDistance is the Levenshtein distance.
func editDistance(a, b string) int {
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}
	for i := range len(a) {
		diagonal := row[0]
		row[0]++
		for j := range len(b) {
			if a[i] != b[j] {
				diagonal++
			}
			diagonal, row[j+1] = row[j+1], min(diagonal, row[j]+1, row[j+1]+1)
		}
	}
	return row[len(b)]
}
