package fault

import (
	"fmt"
	"reflect"
	"strings"
)

// detail formats all fields of an event, effect or message that are not zero.
func detail(x any) string {
	var b strings.Builder
	writeValue(&b, reflect.ValueOf(x), true)
	return b.String()
}

func details[T any](xs []T) string {
	s := make([]string, len(xs))
	for i, x := range xs {
		s[i] = detail(x)
	}
	return "[" + strings.Join(s, ", ") + "]"
}

const maxItems = 12 // how many items of a list are shown

func writeValue(b *strings.Builder, v reflect.Value, named bool) {
	switch v.Kind() {
	case reflect.Invalid:
		b.WriteString("nothing")
		return
	case reflect.Interface:
		writeValue(b, v.Elem(), true)
		return
	}
	if v.CanInterface() {
		switch x := v.Interface().(type) {
		case ID:
			fmt.Fprintf(b, "%d.%d", x.Slot, x.Inc)
			return
		case Ballot:
			fmt.Fprintf(b, "%d by %d", x.Num, x.Slot)
			return
		case Done:
			fmt.Fprintf(b, "%d at %d", x.Slot, x.Seq)
			return
		case Cause:
			b.WriteString([causeEnd]string{"?", "died", "silent", "link", "slow", "late", "replaced", "left", "abort", "probation", "out of step"}[x])
			return
		case Member:
			fmt.Fprintf(b, "%d.%d on host %x", x.Slot, x.Inc, x.Host)
			return
		case Nonce:
			fmt.Fprintf(b, "%x", x[:4])
			return
		case []byte:
			fmt.Fprintf(b, "%d bytes", len(x))
			return
		case string:
			fmt.Fprintf(b, "%q", x)
			return
		case fmt.Stringer: // such as sets of ranks and durations
			b.WriteString(x.String())
			return
		}
	}
	switch v.Kind() {
	case reflect.Struct:
		if named {
			b.WriteString(v.Type().Name())
		}
		b.WriteByte('{')
		writeFields(b, v, true)
		b.WriteByte('}')
	case reflect.Slice:
		b.WriteByte('[')
		for i := range v.Len() {
			if i > 0 {
				b.WriteString(", ")
			}
			if i == maxItems {
				fmt.Fprintf(b, "and %d more", v.Len()-i)
				break
			}
			writeValue(b, v.Index(i), false)
		}
		b.WriteByte(']')
	default:
		fmt.Fprint(b, v)
	}
}

// writeFields writes the fields of a struct, including those of embedded structs. first tells that no field has been written yet, and the
// result tells whether that is still so.
func writeFields(b *strings.Builder, v reflect.Value, first bool) bool {
	for i := range v.NumField() {
		f := v.Type().Field(i)
		if v.Field(i).IsZero() {
			continue
		}
		if f.Anonymous && f.Type.Kind() == reflect.Struct && f.Type != reflect.TypeFor[ID]() {
			first = writeFields(b, v.Field(i), first)
			continue
		}
		if !first {
			b.WriteString(", ")
		}
		first = false
		b.WriteString(f.Name + " ")
		writeValue(b, v.Field(i), false)
	}
	return first
}
