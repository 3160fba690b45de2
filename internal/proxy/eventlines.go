package proxy

import "bytes"

// The standard for event streams allows a byte order mark, lines that end with CR alone, and events with several data
// lines. These functions rewrite those in place, so that all later steps see one data line that ends with LF or CRLF.

// span is a part of a buffer. The zero value stands for none.
type span struct{ start, end int }

func (s span) shifted(by int) span { return either(s.end == 0, s, span{s.start + by, s.end + by}) }

// lineEnds is the state of normalize between the reads of one stream.
type lineEnds struct {
	begun   bool // the place of a byte order mark has passed
	afterCR bool // the last byte was CR, which has become LF
}

// normalize takes a buffer whose bytes from an offset on are new. It removes the byte order mark, and replaces CR by LF
// unless LF follows in the same read.
func (l *lineEnds) normalize(buffer []byte, from int) []byte {
	if mark := []byte(byteOrderMark); !l.begun {
		if len(buffer) < len(mark) && bytes.HasPrefix(mark, buffer) {
			return buffer
		}
		l.begun, from = true, 0
		buffer = buffer[:copy(buffer, bytes.TrimPrefix(buffer, mark))]
	}
	if from == len(buffer) {
		return buffer
	}
	if l.afterCR && buffer[from] == '\n' {
		buffer = append(buffer[:from], buffer[from+1:]...)
	}
	l.afterCR = false
	for rest := buffer[from:]; ; {
		at := bytes.IndexByte(rest, '\r')
		if at < 0 {
			return buffer
		}
		l.afterCR = at == len(rest)-1
		if l.afterCR || rest[at+1] != '\n' {
			rest[at] = '\n'
		}
		rest = rest[at+1:]
	}
}

// joinData moves the value of the buffer's last line, which begins at line, behind the earlier data that ends at end.
// It returns the new end of that data. Tabs fill the gap: like a line break, JSON allows them only between tokens.
func joinData(buffer []byte, end, line int, value span) int {
	between := bytes.Clone(buffer[end:line]) // the end of the earlier line, and any lines of other fields
	length := value.end - value.start
	newEnd := len(buffer) - len(between)
	copy(buffer[newEnd-length:], buffer[value.start:value.end])
	for i := end; i < newEnd-length; i++ {
		buffer[i] = '\t'
	}
	copy(buffer[newEnd:], between)
	return newEnd
}
