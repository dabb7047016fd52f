package main

import "math/rand/v2"

const (
	// Values are cut from a text of this length, so that two values rarely have bytes in common.
	textBytes = 16 << 20
	// The text alternates between random letters and repetitions of earlier text, of up to these lengths. LZ4 shrinks a
	// value of a pod's size 2.3 times.
	maxLiteralBytes, maxRepeatedBytes, maxRepetitionDistance = 24, 60, 512
)

var text = newText()

func newText() []byte {
	random := rand.New(rand.NewPCG(2, 2))
	text := make([]byte, maxRepetitionDistance, textBytes+maxLiteralBytes+maxRepeatedBytes)
	for len(text) < textBytes {
		for range 1 + random.IntN(maxLiteralBytes) {
			text = append(text, byte('a'+random.IntN(26)))
		}
		from := len(text) - maxRepeatedBytes - random.IntN(maxRepetitionDistance-maxRepeatedBytes)
		text = append(text, text[from:from+1+random.IntN(maxRepeatedBytes)]...)
	}
	return text
}

// newValue returns the next version of an object.
func (o *object) newValue() []byte {
	return text[rand.IntN(textBytes-o.bytes):][:o.bytes]
}
