package topology

import (
	"cmp"
	"encoding/xml"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/serry-project/serry/internal/hardware"
)

// Sizes in pixels.
const (
	margin     = 20
	lineHeight = 22
	charWidth  = 8 // the width of a character in the monospace font, rounded up
	indent     = 22
)

// fills maps each kind of path, device or tree node to its colour.
var fills = map[string]string{"X": "#ffffff", "NV#": "#c9b8e8", "PIX": "#74c69d", "PXB": "#b7e4c7", "PHB": "#e6f2b8", "NODE": "#fff1bf",
	"SYS": "#f8d3c5", "GPU": "#c9b8e8", "NIC": "#a9d3f0", "NUMA": "#fff1bf"}

// canvas collects SVG elements from top to bottom.
type canvas struct {
	body     strings.Builder
	y, width int
}

func (c *canvas) text(x, y int, s, attributes string) {
	fmt.Fprintf(&c.body, `<text x="%d" y="%d"%s>`, x, y+15, attributes)
	_ = xml.EscapeText(&c.body, []byte(s)) // a strings.Builder does not fail
	c.body.WriteString("</text>\n")
	c.width = max(c.width, x+len(s)*charWidth)
}

// box draws a label in the colour of its kind.
func (c *canvas) box(x, y, width int, label, kind string, chosen bool) {
	stroke, weight := `stroke="#cccccc"`, ""
	if chosen {
		stroke, weight = `stroke="#000000" stroke-width="2"`, ` font-weight="bold"`
	}
	fmt.Fprintf(&c.body, `<rect x="%d" y="%d" width="%d" height="%d" fill="%s" %s/>`+"\n", x+1, y+1, width-2, lineHeight-2, cmp.Or(fills[kind], "#eeeeee"), stroke)
	c.text(x+width/2, y, label, ` text-anchor="middle"`+weight)
}

func (c *canvas) line(s string) {
	c.text(margin, c.y, s, "")
	c.y += lineHeight
}

func (c *canvas) heading(s string) {
	c.text(margin, c.y+lineHeight/2, s, ` font-weight="bold"`)
	c.y += 2 * lineHeight
}

// WriteSVG draws the matrix, the choices and the PCIe tree of each NUMA node.
func (r *Report) WriteSVG(out io.Writer) error {
	c := &canvas{}
	if len(r.Matrix.Columns) > 0 {
		c.heading("Paths (an outline marks the NICs chosen for the memory of a row)")
		r.drawMatrix(c)
	}
	c.heading("Chosen paths")
	r.drawChoices(c)
	c.heading("NUMA nodes and PCIe tree")
	r.drawTrees(c)
	for _, note := range r.Notes {
		c.line("Note: " + note)
	}
	_, err := fmt.Fprintf(out, `<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" viewBox="0 0 %[1]d %[2]d" `+
		`font-family="DejaVu Sans Mono, Menlo, Consolas, monospace" font-size="13">
<title>serry topo</title>
<rect width="%[1]d" height="%[2]d" fill="#ffffff"/>
%s</svg>
`, c.width+margin, c.y+margin, c.body.String())
	return err
}

func widthOf(label string) int { return (len(label) + 1) * charWidth }

func (r *Report) drawMatrix(c *canvas) {
	cell := widthOf("cpu:10")
	for _, name := range r.Matrix.Columns {
		cell = max(cell, widthOf(name))
	}
	for i, name := range r.Matrix.Columns {
		c.text(margin+(i+1)*cell+cell/2, c.y, name, ` text-anchor="middle"`)
	}
	c.y += lineHeight
	for _, row := range r.Matrix.Rows {
		for i, path := range row.Paths {
			c.box(margin+(i+1)*cell, c.y, cell, path, kind(path), r.chosen(row.Location, r.Matrix.Columns[i]))
		}
		c.line(row.Name)
	}
	c.y += lineHeight / 2
	const perLine, entryWidth = 3, 48 * charWidth
	legend := r.Matrix.legend()
	for entries := range slices.Chunk(legend, perLine) {
		for i, entry := range entries {
			c.box(margin+i*entryWidth, c.y, widthOf("NODE "), entry[0], entry[0], false)
			c.text(margin+i*entryWidth+widthOf("NODE  "), c.y, entry[1], "")
		}
		c.y += lineHeight
	}
}

func (r *Report) drawChoices(c *canvas) {
	if len(r.Usable) == 0 {
		c.line(withoutRDMA)
		return
	}
	const namesAt = margin + 9*charWidth
	reasonAt := 0
	for _, choice := range r.Choices {
		reasonAt = max(reasonAt, namesAt+widthOf(strings.Join(choice.Preferred, " "))+charWidth)
	}
	for _, choice := range r.Choices {
		c.text(namesAt, c.y, strings.Join(choice.Preferred, " "), ` font-weight="bold"`)
		c.text(reasonAt, c.y, choice.Reason, "")
		c.line(choice.Location)
	}
}

// branch is a NUMA node, a bridge or a device, with what lies below it.
type branch struct {
	device
	children []*branch
}

// child returns the child with the name and description of d, and adds it if there is none.
func (b *branch) child(d device) *branch {
	i := slices.IndexFunc(b.children, func(c *branch) bool { return c.name == d.name && c.description == d.description })
	if i < 0 {
		i, b.children = len(b.children), append(b.children, &branch{device: d})
	}
	return b.children[i]
}

// trees returns a tree for each NUMA node, and one for the devices whose node is unknown.
func (r *Report) trees() []*branch {
	var top branch
	nodes := map[int]*branch{}
	for _, n := range r.Nodes {
		nodes[n.ID] = top.child(device{kind: "NUMA", name: hardware.CPULocation(n.ID), description: describeNode(n)})
	}
	for _, d := range r.devices() {
		at := nodes[d.pci.Node]
		if at == nil {
			at = top.child(device{name: "NUMA node unknown"})
		}
		if d.pci.Root != "" {
			at = at.child(device{name: "host bridge", description: d.pci.Root})
		}
		for i := 1; i < len(d.pci.Bridges); i += 2 { // every second bridge is the upstream port of a switch
			at = at.child(device{name: "switch", description: d.pci.Bridges[i]})
		}
		at.child(d)
	}
	return top.children
}

func (r *Report) drawTrees(c *canvas) {
	const perLine = 2
	for trees := range slices.Chunk(r.trees(), perLine) {
		x, bottom := margin, c.y
		for _, tree := range trees {
			right, below := tree.draw(c, x, c.y)
			x, bottom = right+3*margin, max(bottom, below)
		}
		c.y = bottom + lineHeight/2
	}
}

// draw draws a branch with its corner at x and y, and returns the opposite corner.
func (b *branch) draw(c *canvas, x, y int) (right, bottom int) {
	width := widthOf(b.name) + charWidth
	c.box(x, y, width, b.name, b.kind, false)
	c.text(x+width+charWidth, y, b.description, "")
	right, bottom = x+width+widthOf(b.description), y+lineHeight
	for _, child := range b.children {
		fmt.Fprintf(&c.body, `<path d="M%d %dV%dH%d" fill="none" stroke="#888888"/>`+"\n", x+indent/2, y+lineHeight-1, bottom+lineHeight/2, x+indent+1)
		var r int
		r, bottom = child.draw(c, x+indent, bottom)
		right = max(right, r)
	}
	return right, bottom
}
