// Command ptx2cpp translates PTX on standard input into C++ for the test driver.
//
// The translation is one of syntax only. Each instruction becomes a call of a function in driver/ptx.h, so the C++ compiler rejects
// an instruction that is not defined there:
//
//	@%p1 add.rn.f32 %f1, %f2, 0f3F800000;     if (p1 & 1) AddRn<ptx::f32>(f1, f2, 0x3F800000);
//	ld.global.v2.u32 {%r1, %r2}, [%rd1+8];    LdGlobal<ptx::u32>(rd1 + 8, r1, r2);
package main

import (
	"fmt"
	"io"
	"log"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

var (
	comment     = regexp.MustCompile(`//.*`)
	kernel      = regexp.MustCompile(`(?s)\.entry (\w+)\(\s*\.param \.align \d+ \.b8 (\w+)\[(\d+)\]\s*\)[^{]*\{(.*?)\n\}`)
	registers   = regexp.MustCompile(`^\.reg \.\w+\s+%(\w+)<(\d+)>;$`)
	shared      = regexp.MustCompile(`^\.shared \.align \d+ \.b8 (\w+)\[(\d+)\];$`)
	warpWide    = regexp.MustCompile(`\b(shfl|vote|bar)\.`)
	label       = regexp.MustCompile(`^\$(\w+):$`)
	instruction = regexp.MustCompile(`^(?:@(!?)%(\w+) )?([a-z][\w.]*)\s*(.*);$`)
	operand     = regexp.MustCompile(`\[[^\]]*\]|[^\s,{}|]+`)
	typeName    = regexp.MustCompile(`^([bsuf]\d+|pred)$`)
	floatBits   = regexp.MustCompile(`^0[fd]`)
)

// spelling translates the PTX names in an operand into C++ names.
var spelling = strings.NewReplacer("%tid", "threadIdx", "%ntid", "blockDim", "%ctaid", "blockIdx", "%nctaid", "gridDim",
	"%globaltimer", "sim::nanoseconds()", "%", "", "$", "", "[", "", "]", "", "+", " + ")

func main() {
	log.SetFlags(0)
	ptx, err := io.ReadAll(os.Stdin)
	if err == nil {
		err = translate(os.Stdout, string(ptx))
	}
	if err != nil {
		log.Fatal("ptx2cpp: ", err)
	}
}

func translate(out io.Writer, ptx string) error {
	ptx = comment.ReplaceAllString(ptx, "")
	kernels := kernel.FindAllStringSubmatch(ptx, -1)
	if len(kernels) != strings.Count(ptx, ".entry") {
		return fmt.Errorf("each kernel must have one parameter, which is a struct")
	}
	var cpp strings.Builder
	cpp.WriteString("#include \"ptx.h\"\n\nusing namespace ptx;\n")
	for _, k := range kernels {
		name, parameter, size, body := k[1], k[2], k[3], k[4]
		if strings.Count(body, ".shared .align") > 1 {
			return fmt.Errorf("kernel %s has more than one shared variable", name)
		}
		fmt.Fprintf(&cpp, "\nstatic void %s(const void* parameter) {\nconst Bits %s = reinterpret_cast<Bits>(parameter);\n", name, parameter)
		for line := range strings.Lines(body) {
			code, err := statement(strings.TrimSpace(line))
			if err != nil {
				return fmt.Errorf("in kernel %s: %w", name, err)
			}
			fmt.Fprintln(&cpp, code)
		}
		fmt.Fprintf(&cpp, "}\nstatic sim::Kernel %[1]s_entry(%[1]q, %[2]s, %[1]s, %[3]t, %[4]t);\n", name, size,
			warpWide.MatchString(body), strings.Contains(body, "nanosleep"))
	}
	_, err := io.WriteString(out, cpp.String())
	return err
}

// statement translates one line of a kernel's body.
func statement(line string) (string, error) {
	if line == "" || strings.HasPrefix(line, ".pragma") {
		return "", nil
	}
	if m := registers.FindStringSubmatch(line); m != nil {
		count, err := strconv.Atoi(m[2])
		names := make([]string, count)
		for i := range names {
			names[i] = fmt.Sprint(m[1], i, " = kUnwritten")
		}
		return "Bits " + strings.Join(names, ", ") + ";", err
	}
	if m := shared.FindStringSubmatch(line); m != nil {
		return fmt.Sprintf("const Bits %s = sim::declare_shared(%s);", m[1], m[2]), nil
	}
	if m := label.FindStringSubmatch(line); m != nil {
		return m[1] + ":;", nil
	}
	m := instruction.FindStringSubmatch(line)
	if m == nil {
		return "", fmt.Errorf("cannot parse %q", line)
	}
	negation, predicate, code := m[1], m[2], call(m[3], m[4])
	if predicate != "" {
		code = fmt.Sprintf("if (%s(%s & 1)) %s", negation, predicate, code)
	}
	return code, nil
}

// call translates an instruction without its predicate. Types become template arguments, and the other parts of the opcode make the
// function's name. An address comes first among the arguments, and the elements of a vector are separate arguments.
func call(opcode, operands string) string {
	var name string
	var types, arguments []string
	for part := range strings.SplitSeq(opcode, ".") {
		if typeName.MatchString(part) {
			types = append(types, "ptx::"+part) // qualified, because f32 is also the name of a register
		} else if part != "v2" && part != "v4" {
			name += strings.ToUpper(part[:1]) + part[1:]
		}
	}
	for _, text := range operand.FindAllString(operands, -1) {
		at := len(arguments)
		if text[0] == '[' {
			at = 0
		}
		arguments = slices.Insert(arguments, at, floatBits.ReplaceAllString(spelling.Replace(text), "0x"))
	}
	switch {
	case name == "Ret":
		return "return;"
	case name == "Bra" || name == "BraUni":
		return "goto " + strings.Join(arguments, "") + ";"
	case name == "Mov" && strings.HasPrefix(operands, "{"):
		name = "Unpack"
	}
	return fmt.Sprintf("%s<%s>(%s);", name, strings.Join(types, ", "), strings.Join(arguments, ", "))
}
