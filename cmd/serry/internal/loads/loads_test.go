package loads

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var forms = []string{
	`[[10, 2.5, 0, 7], [1, 2, 3, 4]]`,
	"\ufeff{\"logical_count\": [[[4, 2.5, 0, 7], [1, 1, 1, 1]],\r\n[[6, 0, 0, 0], [0, 1, 2, 3]]]}",
	"10,2.5,0,7\n1,2,3,4\n",
	"# numpy\n1.000e+01 2.500e+00 0.000e+00 7.000e+00\n1.000e+00 2.000e+00 3.000e+00 4.000e+00\n# a footer; with a semicolon\n",
	"layer e0 e1 e2 e3\n 0  10 2.5 0 7 \n 1   1   2 3 4 \n",
	`{"note": "NaN \" NaN", "loads": [[10, 2.5, 0, 7], [1, 2, 3, 4]], "mean": NaN}`,
	"\ufeffExpert loads\r\n\r\nLayer;e0;e1;e2;e3;\r\nmlp 1;10;2,5;0;7;\r\nmlp 2;1;2;3;4;\r\n;;;;;\r\n",
	"e3,e02,layer,e1,e0\ntokens,tokens,,tokens,tokens\n7,0,0,2.5,10\n4,3,1,2,1",
	",0,1,2,3\n0,10,2.5,0,7\n1,1,2,3,4",
	"0\t1\t2\t3\n# a comment\n1e1\t2.5\t0\t7\r1\t2\t3\t4",
	"tokens, Expert ID, layer\n4,3,4\n3,2,4\n2,1,4\n1,0,4\n7,3,3\n\"2.5\",1,3\n6,0,3\n4,0,3\n",
	",layer,0,1,2,3\n0,3,10,2.5,0,7\n1,4,1,2,3,4",
	"Unnamed: 0,step,Layer,e0,e1,e2,e3,Total\n0,50,3,10,2.5,0,7,19.5\n1,50,4,1,2,3,4,10\n,,Total,11,4.5,3,11,29.5",
	`{"e0": {"3": 10, "4": 1}, "e1": {"3": 2.5, "4": 2}, "e2": {"3": 0, "4": 3}, "e3": {"3": 7, "4": 4}}`,
	`[{"layer": 3, "e0": 10, "e1": 2.5, "e2": 0, "e3": 7}, {"e3": 4, "e2": 3, "e1": 2, "e0": 1, "layer": 4}]`,
	"layer_index,expert_id,count\n3,0,10\n3,1,2.5\n3,3,7\n4,0,1\n4,1,2\n4,2,3\n4,3,4",
	"\xff\xfe" + strings.Join(strings.Split("10,2.5,0,7\n1,2,3,4", ""), "\x00") + "\x00",
}

func TestForms(t *testing.T) {
	for _, text := range forms {
		layers, err := Read(strings.NewReader(text))
		require.NoError(t, err, text)
		require.Equal(t, [][]float64{{10, 2.5, 0, 7}, {1, 2, 3, 4}}, [][]float64{layers[0].Loads, layers[1].Loads}, text)
		require.Len(t, layers, 2, text)
	}
	for _, text := range []string{"[3, 4]", "load\n3\n4\n", "3,4", "3 4", "expert,load\n1,4\n0,3", `[{"expert": 1, "load": 4}, {"expert": 0, "load": 3}]`} {
		layers, err := Read(strings.NewReader(text))
		require.NoError(t, err, text)
		require.Equal(t, []Layer{{0, []float64{3, 4}}}, layers, text)
	}
}

func TestLayersKeepTheirNumbers(t *testing.T) {
	for _, text := range []string{
		"layer,expert,load\n7,0,3\n7,1,4\n3,0,1\n3,1,2", "layer,e0,e1\n3,1,2\n7,3,4", ",0,1\nlayers.3.mlp,1,2\nlayers.7.mlp,3,4",
	} {
		layers, err := Read(strings.NewReader(text))
		require.NoError(t, err, text)
		require.Equal(t, []Layer{{3, []float64{1, 2}}, {7, []float64{3, 4}}}, layers, text)
	}
}

func TestErrors(t *testing.T) {
	for text, want := range map[string]string{
		"":                                "no loads",
		"[]":                              "no loads",
		"[1,\n2,,]":                       "line 2: invalid character",
		"[1, null]":                       "layer 0: the load of expert 1 is null",
		"[[1, 2], [NaN, 3]]":              "layer 1: the load of expert 0 is NaN",
		"[[[1, -Infinity]]]":              "step 0, layer 0: the load of expert 1 is -Infinity",
		"[[1], null]":                     "want an array of numbers",
		"1 2\n3 nan":                      `line 2, column 2: "nan" is not a load`,
		"layer,a,b\n3,1,2\n3,4,5":         "lines 2 and 3 are both for layer 3",
		`{"x": [1]}`:                      `under the key "loads"`,
		"[[1, 2], [3]]":                   "layer 1 has 1 experts",
		"[[[1]], [[1, 2]]]":               "step 1 has another shape",
		"[[[5]], [[-1]]]":                 "step 1, layer 0: the load of expert 0 is -1",
		"1,2\n\n3,-4":                     `line 3, column 2: "-4" is not a load`,
		"NaN,NaN\n1,2":                    `line 1, column 1: "NaN" is not a load`,
		"1,2\n3,4,5":                      "line 2 has 3 columns, but line 1 has 2",
		"1,2\ntotal,3":                    `line 2, column 1: "total"`,
		"1.234;5\n6;7":                    "may be a fraction or thousands",
		"\"1,234\",5":                     "may be a fraction or thousands",
		"1,2\n#DIV/0!,3":                  `line 2, column 1: "#DIV/0!"`,
		"e0,e1,score\n1,2,3":              `column 3 is named "score"`,
		"step,e0,e1\n1,2,3\n2,3,4":        "none named layer",
		",layer_0,layer_1\n0,1,2":         "want a row for each layer",
		"block,expert,load\n0,0,1\n1,0,2": `the column "block" may be its layer`,
		"e0,e1,e3\n1,2,3":                 `the column "e3" follows "e1"`,
		"e0,e1,e2\n1,2,":                  "column 3 (e2) is empty",
		`[{"e0": 1, "e1": null}]`:         `line 1, column 2: "" is not a load`,
		`{"0": {"0": 1, "1": 2}}`:         "may be layers or experts",
		"expert,n\n1,2":                   "none named load",
		"expert,load\n1.5,2":              "expert 1.5 is not an index",
		"expert,load\n99999999999,2":      "is not an index",
	} {
		_, err := Read(strings.NewReader(text))
		require.ErrorContains(t, err, want, text)
	}
}

func FuzzRead(f *testing.F) {
	for _, text := range forms {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		layers, err := Read(strings.NewReader(text))
		require.Equal(t, err == nil, len(layers) > 0)
		for _, l := range layers {
			require.Len(t, l.Loads, len(layers[0].Loads))
		}
	})
}
