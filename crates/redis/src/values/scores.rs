//! Scores as text, and the bounds of ranges.

use std::ops::Bound;

use bytes::Bytes;

use crate::{
    protocol::reply::Reply,
    state::{Score, Span},
};

const NOT_A_FLOAT: &str = "ERR value is not a valid float";

/// The most digits before Redis writes an exponent.
const PLAIN_DIGITS: i32 = 7;

/// Reads a score. A number that is too large or too small for a float is refused.
pub(crate) fn parse(text: &[u8]) -> Option<Score> {
    let text = std::str::from_utf8(text).ok()?;
    let value = float(text)?;
    let has_digits = text
        .bytes()
        .take_while(|byte| !b"eE".contains(byte))
        .any(|byte| (b'1'..=b'9').contains(&byte));
    let is_out_of_range = has_digits && (value.is_infinite() || value == 0.0);
    Score::new(value).filter(|_| !is_out_of_range)
}

/// Reads a float as C does, also a hexadecimal one, such as `0x1.8p3`.
fn float(text: &str) -> Option<f64> {
    let (sign, number) = match text.strip_prefix('-') {
        Some(number) => (-1.0, number),
        None => (1.0, text.strip_prefix('+').unwrap_or(text)),
    };
    let Some(number) = number.strip_prefix("0x").or_else(|| number.strip_prefix("0X")) else {
        return text.parse().ok();
    };
    let (mantissa, exponent) = number.split_once(['p', 'P']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let mut digits = whole.chars().chain(fraction.chars()).peekable();
    digits.peek()?;
    let value =
        digits.try_fold(0.0, |sum, digit| Some(sum * 16.0 + f64::from(digit.to_digit(16)?)))?;
    let exponent = exponent.parse::<i32>().ok()?.checked_sub(4 * fraction.len() as i32)?;
    Some(sign * value * 2.0_f64.powi(exponent))
}

/// An argument that must be a score.
pub(crate) fn score(argument: &[u8]) -> Result<Score, Reply> {
    parse(argument).ok_or_else(|| Reply::error(NOT_A_FLOAT))
}

/// The text that Redis writes for a score.
pub(crate) fn shown(score: Score) -> String {
    text(score.value())
}

/// The text of a number as Redis 7.2 writes it: whole numbers without an exponent, others with the
/// fewest digits that tell them apart.
pub(crate) fn text(value: f64) -> String {
    if value.is_nan() {
        return "nan".into();
    }
    if value.is_infinite() {
        return if value > 0.0 { "inf" } else { "-inf" }.into();
    }
    if value.fract() == 0.0 && value.abs() <= (i64::MAX / 2) as f64 {
        return (value as i64).to_string();
    }
    let text = format!("{value:e}");
    let (mantissa, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let sign = if mantissa.starts_with('-') { "-" } else { "" };
    let digits: String = mantissa.chars().filter(char::is_ascii_digit).collect();
    let exponent: i32 = exponent.parse().unwrap_or(0);
    // The value is the digits as a whole number, times ten to this power.
    let count = digits.len() as i32;
    let power = exponent - count + 1;
    let body = if power >= 0 && exponent.abs() < count + PLAIN_DIGITS {
        format!("{digits}{}", "0".repeat(power as usize))
    } else if power < 0 && (power > -PLAIN_DIGITS || exponent.abs() < 4) {
        match usize::try_from(exponent + 1) {
            Ok(whole) if whole > 0 => format!("{}.{}", &digits[..whole], &digits[whole..]),
            _ => format!("0.{}{digits}", "0".repeat((-exponent - 1) as usize)),
        }
    } else {
        let (first, rest) = digits.split_at(1);
        let point = if rest.is_empty() { "" } else { "." };
        let exponent_sign = if exponent < 0 { '-' } else { '+' };
        format!("{first}{point}{rest}e{exponent_sign}{}", exponent.abs())
    };
    format!("{sign}{body}")
}

/// A range of scores, such as `(1` and `+inf`.
pub(crate) fn by_score(low: &[u8], high: &[u8]) -> Result<Span, Reply> {
    let bound = |text: &[u8]| {
        let (text, is_open) = match text {
            [b'(', text @ ..] => (text, true),
            text => (text, false),
        };
        let score = parse(text).ok_or_else(|| Reply::error("ERR min or max is not a float"))?;
        Ok::<_, Reply>(if is_open { Bound::Excluded(score) } else { Bound::Included(score) })
    };
    Ok(Span::Scores(bound(low)?, bound(high)?))
}

/// A range of names, such as `[a` and `+`.
pub(crate) fn by_name(low: &Bytes, high: &Bytes) -> Result<Span, Reply> {
    /// No name is below the lowest bound, or above the highest.
    enum End {
        Lowest,
        Highest,
        At(Bound<Bytes>),
    }
    let end = |text: &Bytes| match &text[..] {
        b"-" => Ok(End::Lowest),
        b"+" => Ok(End::Highest),
        [b'(', ..] => Ok(End::At(Bound::Excluded(text.slice(1..)))),
        [b'[', ..] => Ok(End::At(Bound::Included(text.slice(1..)))),
        _ => Err(Reply::error("ERR min or max not valid string range item")),
    };
    // Below an empty name there is none.
    let nothing = || Bound::Excluded(Bytes::new());
    Ok(match (end(low)?, end(high)?) {
        (End::Highest, _) | (_, End::Lowest) => Span::Names(Bound::Unbounded, nothing()),
        (End::Lowest, End::Highest) => Span::Names(Bound::Unbounded, Bound::Unbounded),
        (End::Lowest, End::At(high)) => Span::Names(Bound::Unbounded, high),
        (End::At(low), End::Highest) => Span::Names(low, Bound::Unbounded),
        (End::At(low), End::At(high)) => Span::Names(low, high),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_are_written_as_redis_does() {
        for (value, text) in [
            (0.0, "0"),
            (-3.0, "-3"),
            (1.5, "1.5"),
            (0.1, "0.1"),
            (-0.001, "-0.001"),
            (1e-6, "0.000001"),
            (1e-7, "1e-7"),
            (1.25e-7, "1.25e-7"),
            (123_456.789, "123456.789"),
            (1e17, "100000000000000000"),
            (4_611_686_018_427_387_904.0, "4611686018427387904"),
            (1e19, "1e+19"),
            (1.5e300, "1.5e+300"),
            (1e-100, "1e-100"),
            (f64::INFINITY, "inf"),
            (f64::NEG_INFINITY, "-inf"),
            (3.0000000000000004, "3.0000000000000004"),
        ] {
            let score = Score::new(value).unwrap();
            assert_eq!(shown(score), text);
            assert_eq!(parse(text.as_bytes()), Some(score));
        }
        for text in [
            "", "x", "nan", "1e999", "1e-999", " 1", "1 ", "0x", "0x.", "0xg", "--0x1", "0x1p",
            "(1",
        ] {
            assert_eq!(parse(text.as_bytes()), None, "{text}");
        }
        for (text, value) in [("0x10", 16.0), ("-0xA.8", -10.5), ("+0X1.8p3", 12.0), ("0xe", 14.0)]
        {
            assert_eq!(parse(text.as_bytes()), Score::new(value), "{text}");
        }
        assert_eq!(parse(b"+inf"), Some(Score::MAX));
        assert_eq!(parse(b"-Infinity"), Some(Score::MIN));
        assert_eq!(parse(b"-0"), Some(Score::default()));
    }
}
