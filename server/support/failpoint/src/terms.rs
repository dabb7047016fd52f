//! Parses and runs the actions of a failpoint, which gofail calls "terms" (no relation to raft's). The grammar is
//! `<term> ("->" <term>)*`, where a term is `(<float>"%" | <int>"*")* <action> ["("<value>")"]`.

use std::{
    collections::hash_map::RandomState,
    hash::{BuildHasher, Hasher},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use jiff::fmt::friendly::SpanParser;

use crate::{Effect, kill_process};

/// The configured behavior of one failpoint, such as `2*off->sleep("5s")`.
pub(crate) struct Terms {
    text: String,
    state: Mutex<State>,
}

struct State {
    /// The terms between the `->` arrows. The first one whose modifiers allow it is executed.
    alternatives: Vec<Term>,
    /// The number of executions of all terms together.
    execution_count: u64,
}

/// One term, such as `50.0%3*return("hello")`: two modifiers, the action `return`, and its argument.
#[derive(Debug, PartialEq)]
struct Term {
    modifiers: Vec<Modifier>,
    action: Action,
    value: Value,
}

/// A prefix that limits when a term is executed.
#[derive(Debug, PartialEq)]
enum Modifier {
    /// The remaining number of executions.
    Count(u64),
    /// The probability that the term is executed, from 0 to 1.
    Probability(f64),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Off,
    Return,
    Sleep,
    Panic,
    Print,
}

/// The argument of an action, in parentheses.
#[derive(Clone, Debug, PartialEq)]
enum Value {
    None,
    Text(String),
    Number(u64),
    Flag(bool),
}

/// gofail's actions except `break`, which would start a debugger.
const ACTIONS: [(&str, Action); 5] = [
    ("off", Action::Off),
    ("return", Action::Return),
    ("sleep", Action::Sleep),
    ("panic", Action::Panic),
    ("print", Action::Print),
];

impl Terms {
    pub fn parse(text: &str) -> Option<Self> {
        let mut alternatives = Vec::new();
        let mut rest = text;
        loop {
            let (term, after) = Term::parse(rest)?;
            alternatives.push(term);
            match after {
                "" => break,
                after => rest = after.strip_prefix("->")?,
            }
        }
        Some(Self {
            text: text.to_owned(),
            state: Mutex::new(State {
                alternatives,
                execution_count: 0,
            }),
        })
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    pub fn execution_count(&self) -> u64 {
        self.state
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .execution_count
    }

    /// Executes the first term that may fire, and returns its effect. For `panic`, it kills the process instead.
    pub fn eval(&self, name: &str) -> Effect {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(position) = state.alternatives.iter_mut().position(Term::try_fire) else {
            return Effect::Nothing;
        };
        state.execution_count += 1;
        state.alternatives[position].execute(name)
    }
}

impl Term {
    /// Parses the term at the start of `text`, and also returns the text after it.
    fn parse(text: &str) -> Option<(Self, &str)> {
        let (modifiers, text) = parse_modifiers(text);
        let (action, text) = ACTIONS
            .iter()
            .find_map(|(name, action)| Some((*action, text.strip_prefix(name)?)))?;
        let (value, text) = match text.strip_prefix('(') {
            Some(inner) => parse_value(inner)?,
            None => (Value::None, text),
        };
        let term = Self {
            modifiers,
            action,
            value,
        };
        // gofail silently ignores a sleep without a valid duration. Cairn refuses it.
        let is_valid = term.action != Action::Sleep || term.duration().is_some();
        is_valid.then_some((term, text))
    }

    /// Evaluates the modifiers in order, as gofail does: a count is decremented before a later probability is drawn.
    fn try_fire(&mut self) -> bool {
        self.modifiers.iter_mut().all(|modifier| match modifier {
            Modifier::Count(0) => false,
            Modifier::Count(remaining) => {
                *remaining -= 1;
                true
            }
            Modifier::Probability(probability) => random() <= *probability,
        })
    }

    fn duration(&self) -> Option<Duration> {
        match &self.value {
            Value::Number(millis) => Some(Duration::from_millis(*millis)),
            Value::Text(text) => parse_duration(text),
            Value::None | Value::Flag(_) => None,
        }
    }

    fn text(&self) -> Option<String> {
        match &self.value {
            Value::None => None,
            Value::Text(text) => Some(text.clone()),
            Value::Number(number) => Some(number.to_string()),
            Value::Flag(flag) => Some(flag.to_string()),
        }
    }

    fn execute(&self, name: &str) -> Effect {
        match self.action {
            Action::Off => Effect::Nothing,
            Action::Return => Effect::Return(self.text()),
            Action::Sleep => self.duration().map_or(Effect::Nothing, Effect::Sleep),
            Action::Panic => kill_process(name, self.text().as_deref()),
            Action::Print => {
                println!("failpoint print: {name}");
                Effect::Nothing
            }
        }
    }
}

/// Parses leading modifiers such as `3*` and `50.0%`, and also returns the text after them.
fn parse_modifiers(mut text: &str) -> (Vec<Modifier>, &str) {
    let mut modifiers = Vec::new();
    loop {
        let number_length = text
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(text.len());
        let (number, rest) = text.split_at(number_length);
        let modifier = match rest.chars().next() {
            Some('*') => number.parse().ok().map(Modifier::Count),
            // As in gofail, a probability must have a decimal point: `50.0%`, not `50%`.
            Some('%') if number.contains('.') => {
                let percent = number.parse::<f64>().ok();
                percent.map(|percent| Modifier::Probability(percent / 100.0))
            }
            _ => None,
        };
        let Some(modifier) = modifier else {
            return (modifiers, text);
        };
        modifiers.push(modifier);
        // Skip the `*` or `%`.
        text = &rest[1..];
    }
}

/// Parses a value. Also returns the text after its closing parenthesis.
fn parse_value(text: &str) -> Option<(Value, &str)> {
    if let Some(quoted) = text.strip_prefix('"') {
        let (inner, rest) = quoted.split_once('"')?;
        return Some((Value::Text(inner.to_owned()), rest.strip_prefix(')')?));
    }
    let (inner, rest) = text.split_once(')')?;
    let value = match inner {
        "" => Value::None,
        "true" => Value::Flag(true),
        "false" => Value::Flag(false),
        number => Value::Number(number.parse().ok()?),
    };
    Some((value, rest))
}

/// Parses a duration as Go writes it: `1m30s`, `1.5s`, `20ms`.
fn parse_duration(text: &str) -> Option<Duration> {
    match text {
        // Go accepts zero without a unit, and refuses spaces. jiff does the opposite.
        "0" => Some(Duration::ZERO),
        _ if text.contains(char::is_whitespace) => None,
        _ => SpanParser::new().parse_unsigned_duration(text).ok(),
    }
}

/// A random number in `[0, 1)`. The standard library's hash seed is random enough for this.
fn random() -> f64 {
    // An f64 has 53 bits of precision.
    let bits = RandomState::new().build_hasher().finish() >> (64 - 53);
    bits as f64 / (1_u64 << 53) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_terms(text: &str) -> Option<Vec<Term>> {
        let terms = Terms::parse(text)?;
        Some(terms.state.into_inner().unwrap().alternatives)
    }

    #[test]
    fn parse_accepts_only_gofail_terms() {
        let term = |modifiers, action, value| Term {
            modifiers,
            action,
            value,
        };
        assert_eq!(
            parse_terms("panic"),
            Some(vec![term(vec![], Action::Panic, Value::None)])
        );
        assert_eq!(
            parse_terms(r#"50.0%3*return("hello")->sleep(100)->off"#),
            Some(vec![
                term(
                    vec![Modifier::Probability(0.5), Modifier::Count(3)],
                    Action::Return,
                    Value::Text("hello".to_owned())
                ),
                term(vec![], Action::Sleep, Value::Number(100)),
                term(vec![], Action::Off, Value::None),
            ])
        );

        for valid in [
            "return()",
            "return(true)",
            "return(7)",
            "print",
            r#"sleep("1m1.5s")"#,
        ] {
            assert!(parse_terms(valid).is_some(), "{valid}");
        }

        for invalid in [
            "",
            "nothing",
            "panic->",
            "->panic",
            "panic off",
            "3*",
            "50%panic",
            "sleep",
            r#"sleep("soon")"#,
            "return(",
            r#"return("x)"#,
            "return(x)",
            // gofail would start a debugger. Cairn does not support that.
            "break",
        ] {
            assert!(parse_terms(invalid).is_none(), "{invalid}");
        }
    }

    #[test]
    fn counts_and_probabilities_select_terms() {
        // The first term fires twice, the second never (0 %), and the third from then on (100 %).
        let terms = Terms::parse("2*return(1)->0.0%return(2)->100.0%return(3)").unwrap();
        let texts: Vec<_> = (0..4)
            .map(|_| match terms.eval("x") {
                Effect::Return(text) => text.unwrap(),
                _ => String::new(),
            })
            .collect();
        assert_eq!(texts, ["1", "1", "3", "3"]);
        assert_eq!(terms.execution_count(), 4);

        // About 500 of 1000 evaluations fire. The range is wide, so that chance does not fail the test.
        let terms = Terms::parse("50.0%return").unwrap();
        let returned = (0..1000).filter(|_| matches!(terms.eval("x"), Effect::Return(_)));
        assert!((200..800).contains(&returned.count()));
    }

    #[test]
    fn parse_duration_accepts_go_syntax() {
        for (text, millis) in [
            ("5s", 5000),
            ("1h", 3_600_000),
            ("1m1.5s", 61_500),
            ("0", 0),
        ] {
            assert_eq!(
                parse_duration(text),
                Some(Duration::from_millis(millis)),
                "{text}"
            );
        }
        for bad in ["", "5", "s", "5 s", "-1s", "1d"] {
            assert_eq!(parse_duration(bad), None, "{bad}");
        }
    }
}
