//! Parses the text of a transaction for `larder txn`. Pure.
//!
//! Each line is one step, split into words as in a shell; `#` starts a comment. `if` lines are the
//! conditions. `then` lines run if all conditions hold, `else` lines if not. The order counts
//! within each kind.

use bytes::Bytes;

use crate::{
    client::{
        Compare, DeleteOptions, IncrementOptions, Operation, Relation, SetOptions, Ttl, TtlChange,
        Txn,
    },
    cmd::{flags, output::shown},
};

/// An invalid line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct TxnFileError {
    /// The line number, from 1.
    pub line: usize,
    /// What is wrong.
    pub problem: Problem,
}

/// What is wrong with a line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// A quote is not closed, or the line ends with a backslash.
    #[error(
        "a quote is not closed; a word with spaces is 'in single quotes' or \"in double quotes\""
    )]
    Quote,
    /// A word that is not allowed there.
    #[error("{found} is not allowed here; write {allowed}")]
    Unexpected {
        /// The word, or the end of the line.
        found: String,
        /// The words that are allowed.
        allowed: &'static str,
    },
    /// A word that is not a number.
    #[error("{found} is not a whole number{allowed}")]
    Number {
        /// The word.
        found: String,
        /// The allowed range.
        allowed: &'static str,
    },
    /// A word that is not a TTL.
    #[error("{found} is not a TTL: {why}")]
    Time {
        /// The word.
        found: String,
        /// The reason and an example.
        why: String,
    },
    /// The text has no operation.
    #[error("the transaction does nothing; give a line such as: then set KEY VALUE")]
    Nothing,
}

// The syntax that an error recommends. A function's `form` is one of these texts.
const STEPS: &str = "if, then or else";
const TESTS: &str =
    "if KEY exists | absent | version RELATION N | value RELATION VALUE, or if LOCK locked TOKEN";
const RELATIONS: &str = "one of = != < >, in quotes if a shell reads it";
const OPERATIONS: &str = "set, get, delete, incr or touch";
const SET: &str = "set KEY VALUE [ttl TIME | keep-ttl] [if-absent | if-present | if-version N]";
const GET: &str = "get KEY";
const DELETE: &str = "delete KEY [if-version N]";
const INCR: &str = "incr KEY [N] [initial N] [ttl TIME]";
const TOUCH: &str = "touch KEY ttl TIME | extend TIME | remove";
// The endings of the error "... is not a whole number".
const VERSION: &str = "; versions are 0 (no such key) and up";
const AT_VERSION: &str = " from 1; the first version is 1";
const TOKEN: &str = "; larder lock puts the token into LARDER_LOCK_TOKEN";
const SIGNED: &str = " of 64 bits";

/// Parses a transaction.
///
/// # Errors
/// The first invalid line.
pub(crate) fn parse(text: &[u8]) -> Result<Txn, TxnFileError> {
    let mut txn = Txn::new();
    let mut lines = 0;
    for (index, line) in text.split(|byte| *byte == b'\n').enumerate() {
        lines = index + 1;
        let words = shlex::bytes::split(line.strip_suffix(b"\r").unwrap_or(line));
        let step = match words {
            None => Err(Problem::Quote),
            Some(words) if words.is_empty() => continue,
            Some(words) => step(txn, Words { words: words.into_iter() }),
        };
        txn = step.map_err(|problem| TxnFileError { line: lines, problem })?;
    }
    if txn.branch(true).is_empty() && txn.branch(false).is_empty() {
        return Err(TxnFileError { line: lines, problem: Problem::Nothing });
    }
    Ok(txn)
}

/// The remaining words of a line.
struct Words {
    words: std::vec::IntoIter<Vec<u8>>,
}

impl Words {
    /// The next word. `allowed` describes it in errors.
    fn any(&mut self, allowed: &'static str) -> Result<Bytes, Problem> {
        match self.words.next() {
            Some(word) => Ok(word.into()),
            None => Err(Problem::Unexpected { found: "the end of the line".into(), allowed }),
        }
    }

    /// The next word, if any.
    fn more(&mut self) -> Option<Bytes> {
        self.words.next().map(Bytes::from)
    }

    fn end(mut self, allowed: &'static str) -> Result<(), Problem> {
        self.more().map_or(Ok(()), |word| Err(unexpected(&word, allowed)))
    }

    fn number<N: std::str::FromStr>(
        &mut self,
        form: &'static str,
        allowed: &'static str,
    ) -> Result<N, Problem> {
        let word = self.any(form)?;
        number(&word, allowed)
    }

    fn version(&mut self, form: &'static str) -> Result<u64, Problem> {
        let word = self.any(form)?;
        match number(&word, AT_VERSION)? {
            0 => Err(Problem::Number { found: quoted(&word), allowed: AT_VERSION }),
            version => Ok(version),
        }
    }

    fn time(&mut self, form: &'static str) -> Result<std::time::Duration, Problem> {
        let word = self.any(form)?;
        let text = String::from_utf8_lossy(&word);
        flags::ttl(&text).map_err(|why| Problem::Time { found: quoted(&word), why })
    }
}

fn quoted(word: &[u8]) -> String {
    format!("\"{}\"", shown(word))
}

fn unexpected(word: &[u8], allowed: &'static str) -> Problem {
    Problem::Unexpected { found: quoted(word), allowed }
}

fn number<N: std::str::FromStr>(word: &[u8], allowed: &'static str) -> Result<N, Problem> {
    let number = std::str::from_utf8(word).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| Problem::Number { found: quoted(word), allowed })
}

fn step(txn: Txn, mut words: Words) -> Result<Txn, Problem> {
    let kind = words.any(STEPS)?;
    match kind.as_ref() {
        b"if" => Ok(txn.when(compare(words)?)),
        b"then" => Ok(txn.then(operation(words)?)),
        b"else" => Ok(txn.otherwise(operation(words)?)),
        other => Err(unexpected(other, STEPS)),
    }
}

fn compare(mut words: Words) -> Result<Compare, Problem> {
    let key = words.any(TESTS)?;
    let test = words.any(TESTS)?;
    let compare = match test.as_ref() {
        b"exists" => Compare::exists(key),
        b"absent" => Compare::absent(key),
        b"version" => {
            let relation = relation(&words.any(RELATIONS)?)?;
            Compare::version(key, relation, words.number(TESTS, VERSION)?)
        }
        b"value" => {
            let relation = relation(&words.any(RELATIONS)?)?;
            Compare::value(key, relation, words.any(TESTS)?)
        }
        b"locked" => Compare::locked(key, words.number(TESTS, TOKEN)?),
        other => return Err(unexpected(other, TESTS)),
    };
    words.end(TESTS)?;
    Ok(compare)
}

fn relation(word: &[u8]) -> Result<Relation, Problem> {
    match word {
        b"=" => Ok(Relation::Equal),
        b"!=" => Ok(Relation::NotEqual),
        b"<" => Ok(Relation::Less),
        b">" => Ok(Relation::Greater),
        other => Err(unexpected(other, RELATIONS)),
    }
}

fn operation(mut words: Words) -> Result<Operation, Problem> {
    let verb = words.any(OPERATIONS)?;
    match verb.as_ref() {
        b"set" => set(words),
        b"get" => {
            let key = words.any(GET)?;
            words.end(GET)?;
            Ok(Operation::Get { key })
        }
        b"delete" => delete(words),
        b"incr" => increment(words),
        b"touch" => touch(words),
        other => Err(unexpected(other, OPERATIONS)),
    }
}

fn set(mut words: Words) -> Result<Operation, Problem> {
    use crate::client::Condition;
    let (key, value) = (words.any(SET)?, words.any(SET)?);
    let mut options = SetOptions::default();
    while let Some(word) = words.more() {
        let (first_ttl, first_condition) =
            (options.ttl == Ttl::Never, options.condition == Condition::None);
        match word.as_ref() {
            b"ttl" if first_ttl => options.ttl = Ttl::After(words.time(SET)?),
            b"keep-ttl" if first_ttl => options.ttl = Ttl::Keep,
            b"if-absent" if first_condition => options.condition = Condition::IfAbsent,
            b"if-present" if first_condition => options.condition = Condition::IfPresent,
            b"if-version" if first_condition => {
                options.condition = Condition::IfVersion(words.version(SET)?);
            }
            other => return Err(unexpected(other, SET)),
        }
    }
    Ok(Operation::Set { key, value, options })
}

fn delete(mut words: Words) -> Result<Operation, Problem> {
    let key = words.any(DELETE)?;
    let mut options = DeleteOptions::default();
    if let Some(word) = words.more() {
        match word.as_ref() {
            b"if-version" => options.if_version = Some(words.version(DELETE)?),
            other => return Err(unexpected(other, DELETE)),
        }
    }
    words.end(DELETE)?;
    Ok(Operation::Delete { key, options })
}

fn increment(mut words: Words) -> Result<Operation, Problem> {
    let key = words.any(INCR)?;
    let mut delta = None;
    let mut options = IncrementOptions::default();
    while let Some(word) = words.more() {
        match word.as_ref() {
            b"initial" if options.initial.is_none() => {
                options.initial = Some(words.number(INCR, SIGNED)?);
            }
            b"ttl" if options.ttl.is_none() => options.ttl = Some(words.time(INCR)?),
            other if delta.is_none() && options == IncrementOptions::default() => {
                delta = Some(number(other, SIGNED)?);
            }
            other => return Err(unexpected(other, INCR)),
        }
    }
    Ok(Operation::Increment { key, delta: delta.unwrap_or(1), options })
}

fn touch(mut words: Words) -> Result<Operation, Problem> {
    let key = words.any(TOUCH)?;
    let change = match words.any(TOUCH)?.as_ref() {
        b"ttl" => TtlChange::Set(words.time(TOUCH)?),
        b"extend" => TtlChange::Extend(words.time(TOUCH)?),
        b"remove" => TtlChange::Remove,
        other => return Err(unexpected(other, TOUCH)),
    };
    words.end(TOUCH)?;
    Ok(Operation::touch(key, change))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::client::Condition;

    #[test]
    fn parses_every_step() {
        let text = br#"
            # what must hold
            if a exists
            if 'b c' absent         # a key with a space
            if d version = 7
            if d version '!=' 0
            if d value < "x y"
            if e value '>' ''
            if job locked 1207
            then set f "hello world" ttl 300ms
            then set f v keep-ttl if-version 3
            then set f '#1' if-absent ttl 5m
            then get g
            then delete h
            then delete h if-version 9
            then incr n
            then incr n -3
            then incr n 2 initial 10 ttl 1h
            else touch k ttl 5m
            else touch k extend 1s
            else touch k remove
        "#;
        let after = |ms| Ttl::After(Duration::from_millis(ms));
        let set = |value: &'static str, condition, ttl| {
            Operation::set_with("f", value, SetOptions { condition, ttl, return_previous: false })
        };
        let expected = Txn::new()
            .when(Compare::exists("a"))
            .when(Compare::absent("b c"))
            .when(Compare::version("d", Relation::Equal, 7))
            .when(Compare::version("d", Relation::NotEqual, 0))
            .when(Compare::value("d", Relation::Less, "x y"))
            .when(Compare::value("e", Relation::Greater, ""))
            .when(Compare::locked("job", 1207))
            .then(set("hello world", Condition::None, after(300)))
            .then(set("v", Condition::IfVersion(3), Ttl::Keep))
            .then(set("#1", Condition::IfAbsent, after(300_000)))
            .then(Operation::get("g"))
            .then(Operation::delete("h"))
            .then(Operation::Delete {
                key: "h".into(),
                options: DeleteOptions { if_version: Some(9), return_previous: false },
            })
            .then(Operation::increment("n", 1))
            .then(Operation::increment("n", -3))
            .then(Operation::Increment {
                key: "n".into(),
                delta: 2,
                options: IncrementOptions {
                    initial: Some(10),
                    ttl: Some(Duration::from_secs(3600)),
                },
            })
            .otherwise(Operation::touch("k", Duration::from_secs(300)))
            .otherwise(Operation::touch("k", TtlChange::Extend(Duration::from_secs(1))))
            .otherwise(Operation::touch("k", TtlChange::Remove));
        assert_eq!(parse(text), Ok(expected));
    }

    #[test]
    fn accepts_any_bytes_and_windows_line_ends() {
        let expected = Txn::new().then(Operation::set(&b"\xff"[..], "v")).then(Operation::get("k"));
        assert_eq!(parse(b"then set \xff v\r\nthen get k\r\n"), Ok(expected));
    }

    #[test]
    fn errors_name_the_line_and_the_allowed_words() {
        for (text, message) in [
            ("", "line 1: the transaction does nothing; give a line such as: then set KEY VALUE"),
            ("# only\nif a exists\n", "line 3: the transaction does nothing"),
            ("when a exists", "line 1: \"when\" is not allowed here; write if, then or else"),
            (
                "then get a\nif a",
                "line 2: the end of the line is not allowed here; write if KEY exists",
            ),
            ("if a is 3", "line 1: \"is\" is not allowed here; write if KEY exists | absent"),
            ("if a exists really", "line 1: \"really\" is not allowed here"),
            ("if a version == 3", "line 1: \"==\" is not allowed here; write one of = != < >"),
            ("if a version = -1", "line 1: \"-1\" is not a whole number; versions are 0"),
            (
                "if a value",
                "line 1: the end of the line is not allowed here; write one of = != < >",
            ),
            (
                "then",
                "line 1: the end of the line is not allowed here; write set, get, delete, incr or \
                 touch",
            ),
            (
                "then put a b",
                "line 1: \"put\" is not allowed here; write set, get, delete, incr or touch",
            ),
            (
                "then set a",
                "line 1: the end of the line is not allowed here; write set KEY VALUE [ttl TIME",
            ),
            ("then set a b c", "line 1: \"c\" is not allowed here; write set KEY VALUE [ttl TIME"),
            ("then set a b ttl", "line 1: the end of the line is not allowed here"),
            ("then set a b ttl 0s", "line 1: \"0s\" is not a TTL: give 1ms or more"),
            ("then set a b ttl soon", "line 1: \"soon\" is not a TTL: "),
            ("then set a b ttl 1s keep-ttl", "line 1: \"keep-ttl\" is not allowed here"),
            ("then set a b if-version 0", "line 1: \"0\" is not a whole number from 1"),
            ("then get a b", "line 1: \"b\" is not allowed here; write get KEY"),
            ("then incr a much", "line 1: \"much\" is not a whole number of 64 bits"),
            ("then incr a 1 2", "line 1: \"2\" is not allowed here; write incr KEY [N]"),
            ("then incr a 99999999999999999999", "is not a whole number of 64 bits"),
            (
                "then touch a",
                "line 1: the end of the line is not allowed here; write touch KEY ttl TIME",
            ),
            ("else touch a 5m", "line 1: \"5m\" is not allowed here; write touch KEY ttl TIME"),
            ("then set a 'b", "line 1: a quote is not closed"),
        ] {
            let error = parse(text.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(message), "{text:?}: {error}");
        }
    }
}
