package replay

import (
	"bufio"
	"bytes"
	"encoding/csv"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/tidwall/gjson"
)

// sniffSize is how much of a file decides its format.
const sniffSize = 64 << 10

var errTooLong = fmt.Errorf("longer than %d MiB", maxLine>>20)

// recordLimit fails when one record takes more than maxLine bytes, give or take a buffer. Its reader sets used to 0 after each.
type recordLimit struct {
	io.Reader
	used int
}

func (l *recordLimit) Read(p []byte) (int, error) {
	if l.used > maxLine {
		return 0, errTooLong
	}
	n, err := l.Reader.Read(p[:min(len(p), sniffSize)])
	l.used += n
	return n, err
}

// lineEnds turns CRLF and CR into LF.
type lineEnds struct {
	io.Reader
	afterCR bool
}

func (l *lineEnds) Read(p []byte) (int, error) {
	n, err := l.Reader.Read(p)
	out := p[:0]
	for _, c := range p[:n] {
		if c == '\r' {
			out = append(out, '\n')
		} else if c != '\n' || !l.afterCR {
			out = append(out, c)
		}
		l.afterCR = c == '\r'
	}
	return len(out), err
}

// readRecords calls add for each request of a file, and returns the name of its format.
func readRecords(r io.Reader, add func(*record) error) (format string, err error) {
	buffered := bufio.NewReaderSize(&lineEnds{Reader: r}, sniffSize)
	head, err := buffered.Peek(sniffSize)
	if err != nil && err != io.EOF {
		return "", err
	}
	start := bytes.TrimSpace(head)
	firstLine, _, _ := bytes.Cut(start, []byte("\n"))
	switch {
	case bytes.HasPrefix(start, []byte("[")):
		return "a JSON array", readJSONValues(buffered, true, add)
	case string(bytes.TrimSpace(firstLine)) == "{": // indented, as jq writes it
		return "JSON objects", readJSONValues(buffered, false, add)
	case len(start) == 0 || start[0] == '{':
		return "JSON lines", readJSONLines(buffered, add)
	}
	return "CSV", readCSV(buffered, separator(string(head)), add)
}

func readJSONLines(r io.Reader, add func(*record) error) error {
	lines, number := bufio.NewScanner(r), 0
	lines.Buffer(nil, maxLine)
	for lines.Scan() {
		number++
		line := bytes.TrimSpace(bytes.TrimPrefix(lines.Bytes(), []byte("\ufeff"))) // each of several concatenated files may have a byte order mark
		if len(line) == 0 {
			continue
		}
		if err := addObject(line, add); err != nil {
			return fmt.Errorf("line %d: %w", number, err)
		}
	}
	if errors.Is(lines.Err(), bufio.ErrTooLong) {
		return fmt.Errorf("line %d: %w; want one request per line", number+1, errTooLong)
	}
	return lines.Err()
}

// readJSONValues reads the elements of an array, or objects that follow each other.
func readJSONValues(r io.Reader, array bool, add func(*record) error) error {
	limit := &recordLimit{Reader: r}
	decoder := jsontext.NewDecoder(limit, jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true))
	if array {
		_, _ = decoder.ReadToken() // the caller has seen the bracket
	}
	number := 0
	for decoder.PeekKind() != ']' {
		object, err := decoder.ReadValue()
		if err == io.EOF {
			return nil
		}
		if array && errors.Is(err, io.ErrUnexpectedEOF) {
			return fmt.Errorf("the array is not closed after request %d; is the file complete?", number)
		}
		number++
		if err == nil {
			err = addObject(object, add)
		}
		if err != nil {
			return fmt.Errorf("request %d: %w", number, err)
		}
		limit.used = 0
	}
	if array {
		_, _ = decoder.ReadToken() // the closing bracket
	}
	if _, err := decoder.ReadToken(); err != io.EOF {
		return fmt.Errorf("the requests end after number %d, but the file goes on", number)
	}
	return nil
}

func addObject(object []byte, add func(*record) error) error {
	if !json.Valid(object) {
		return fmt.Errorf("not a JSON object: %w", json.Unmarshal(object, new(any)))
	}
	if object[0] != '{' {
		return errors.New("not a JSON object with timestamp, input_length and output_length")
	}
	var names []string
	var values []gjson.Result
	for key, member := range gjson.ParseBytes(object).ForEach {
		names, values = append(names, key.Str), append(values, member)
		if key.Str == "usage" && member.IsObject() {
			for key, member := range member.ForEach {
				names, values = append(names, "usage."+key.Str), append(values, member)
			}
		}
	}
	at, err := matchFields(names)
	if err != nil {
		return err
	}
	if t := at[timeField]; t >= 0 && values[t].Type == gjson.JSON || t < 0 && slices.Contains(names, "data") {
		return errors.New(`this is a whole table; want an object for each request, as from pandas' to_json(orient="records")`)
	}
	var rec record
	for field, i := range at {
		if i < 0 {
			continue
		}
		text := values[i].Raw
		if values[i].Type == gjson.String || values[i].Type == gjson.Null {
			text = strings.TrimSpace(values[i].Str)
		}
		rec[field] = value{name: names[i], text: text}
	}
	return add(&rec)
}

// isHeader reports whether a row names the fields that each request must have.
func isHeader(cells []string) bool {
	at, _ := matchFields(cells)
	return !slices.Contains(at[:idsField], -1)
}

// separator returns the character that splits some line at the start of a file into a header, or 0.
func separator(head string) rune {
	for line := range strings.Lines(head) {
		for _, c := range ",;\t|" {
			if isHeader(strings.Split(line, string(c))) {
				return c
			}
		}
	}
	return 0
}

// readCSV reads the rows below the header. It skips empty rows, and the header where concatenated files repeat it.
func readCSV(r io.Reader, comma rune, add func(*record) error) error {
	if comma == 0 {
		return errors.New("the file is neither JSON nor CSV with a header that names timestamp, input_length and output_length; --help lists other names")
	}
	limit := &recordLimit{Reader: r}
	rows := csv.NewReader(limit)
	rows.Comma, rows.FieldsPerRecord, rows.LazyQuotes, rows.TrimLeadingSpace = comma, -1, true, comma != '\t'
	var header []string
	var at [fieldCount]int
	for line := 0; ; limit.used = 0 {
		cells, err := rows.Read()
		if err == io.EOF {
			return nil
		} else if err != nil {
			return fmt.Errorf("after line %d: %w", line, err)
		}
		line, _ = rows.FieldPos(0)
		for i := range cells {
			cells[i] = strings.TrimSpace(cells[i])
		}
		switch {
		case isHeader(cells):
			header = cells
			at, err = matchFields(header)
		case header == nil || strings.Join(cells, "") == "":
		case len(cells) > len(header) && strings.Join(cells[len(header):], "") != "":
			err = fmt.Errorf("%d columns, but the header has %d; put quotes around lists", len(cells), len(header))
		default:
			cells = append(cells, make([]string, max(len(header)-len(cells), 0))...)
			var rec record
			for field, i := range at {
				if i >= 0 {
					rec[field] = value{header[i], cells[i], comma == ';'}
				}
			}
			err = add(&rec)
		}
		if err != nil {
			return fmt.Errorf("line %d: %w", line, err)
		}
	}
}
