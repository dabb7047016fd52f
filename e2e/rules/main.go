// Command rules looks at alerts and dashboards with Prometheus's own packages.
//
//	rules names FILE...        series that their queries ask for, one a line; fails at a query that is none
//	rules test RULES CASES     evaluates alerts over the series of each case
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/promslog"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/promql/promqltest"
	"github.com/prometheus/prometheus/rules"
	"go.yaml.in/yaml/v3"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run(words []string) error {
	switch {
	case len(words) > 1 && words[0] == "names":
		return names(words[1:])
	case len(words) == 3 && words[0] == "test":
		return test(words[1], words[2])
	}
	return errors.New("usage: rules names FILE... | rules test RULES CASES")
}

// names prints what the queries of rules (YAML) and dashboards (JSON, which is YAML too) select.
func names(files []string) error {
	found := map[string]bool{}
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			return err
		}
		var content any
		if err := yaml.Unmarshal(text, &content); err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
		if err := queries(content, func(query string) error { return selected(query, found) }); err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
	}
	for name := range found {
		fmt.Println(name)
	}
	return nil
}

// queries visits every field "expr", however deep.
func queries(value any, visit func(string) error) error {
	switch value := value.(type) {
	case map[string]any:
		for key, field := range value {
			if query, is := field.(string); is && key == "expr" {
				if err := visit(query); err != nil {
					return err
				}
				continue
			}
			if err := queries(field, visit); err != nil {
				return err
			}
		}
	case []any:
		for _, item := range value {
			if err := queries(item, visit); err != nil {
				return err
			}
		}
	}
	return nil
}

func selected(query string, found map[string]bool) error {
	// Grafana substitutes these variables.
	query = strings.ReplaceAll(query, "$__rate_interval", "5m")
	expression, err := parser.NewParser(parser.Options{}).ParseExpr(query)
	if err != nil {
		return fmt.Errorf("%s: %w", query, err)
	}
	parser.Inspect(expression, func(node parser.Node, _ []parser.Node) error {
		if series, is := node.(*parser.VectorSelector); is {
			found[series.Name] = true
		}
		return nil
	})
	return nil
}

// A situation is a test case: series with one value per minute, and the alerts that must fire at a given minute.
type situation struct {
	Name   string            `json:"name"`
	Series map[string]string `json:"series"`
	Minute int               `json:"minute"`
	// The alerts that must fire then, each with a phrase from its text.
	Fires map[string]string `json:"fires"`
}

func test(file, cases string) error {
	text, err := os.ReadFile(cases)
	if err != nil {
		return err
	}
	var situations []situation
	if err := json.Unmarshal(text, &situations); err != nil {
		return err
	}
	for _, situation := range situations {
		if err := situation.play(file); err != nil {
			return fmt.Errorf("%s: %w", situation.Name, err)
		}
	}
	return nil
}

// play evaluates all rules each minute, as Prometheus does, and checks which alerts fire at the end.
func (s situation) play(file string) (result error) {
	load := "load 1m\n"
	for series, values := range s.Series {
		load += fmt.Sprintf("  %s %s\n", series, values)
	}
	suite, err := promqltest.NewLazyLoader(load, promqltest.LazyLoaderOpts{EnableAtModifier: true, EnableNegativeOffset: true})
	if err != nil {
		return err
	}
	defer func() { result = errors.Join(result, suite.Close()) }()
	manager := rules.NewManager(&rules.ManagerOptions{
		QueryFunc:  rules.EngineQueryFunc(suite.QueryEngine(), suite.Storage()),
		Appendable: suite.Storage(),
		Context:    suite.Context(),
		NotifyFunc: func(context.Context, string, ...*rules.Alert) {},
		Logger:     promslog.NewNopLogger(),
		Parser:     parser.NewParser(parser.Options{}),
	})
	groups, problems := manager.LoadGroups(time.Minute, labels.EmptyLabels(), "", nil, false, file)
	if problems != nil {
		return errors.Join(problems...)
	}
	for _, group := range groups {
		for _, rule := range group.Rules() {
			if alert, is := rule.(*rules.AlertingRule); is {
				alert.SetRestored(true)
			}
		}
	}
	for minute := range s.Minute + 1 {
		now := time.Unix(0, 0).UTC().Add(time.Duration(minute) * time.Minute)
		suite.WithSamplesTill(now, func(err error) {
			result = errors.Join(result, err)
			for _, group := range groups {
				group.Eval(suite.Context(), now)
			}
		})
	}
	return errors.Join(result, s.compare(groups))
}

func (s situation) compare(groups map[string]*rules.Group) error {
	var wrong []error
	fired := map[string]string{}
	for _, group := range groups {
		for _, rule := range group.Rules() {
			if err := rule.LastError(); err != nil {
				wrong = append(wrong, err)
			}
			alert, is := rule.(*rules.AlertingRule)
			if !is {
				continue
			}
			for _, active := range alert.ActiveAlerts() {
				if active.State == rules.StateFiring {
					fired[alert.Name()] += active.Annotations.Get("summary") + " "
				}
			}
		}
	}
	for name, word := range s.Fires {
		if said, fires := fired[name]; !fires || !strings.Contains(said, word) {
			wrong = append(wrong, fmt.Errorf("%s does not fire with %q but with %q", name, word, said))
		}
	}
	for name, said := range fired {
		if _, expected := s.Fires[name]; !expected {
			wrong = append(wrong, fmt.Errorf("%s fires: %s", name, said))
		}
	}
	slices.SortFunc(wrong, func(a, b error) int { return strings.Compare(a.Error(), b.Error()) })
	return errors.Join(wrong...)
}
