//! Numbers as C prints and reads them.

use mlua::{Lua, Value};

/// A number with this many digits, as `%.14g` and `%.17g` print it.
pub(super) fn text(value: f64, digits: usize) -> String {
    if value.is_nan() {
        return "nan".into();
    }
    if value.is_infinite() {
        return if value > 0.0 { "inf" } else { "-inf" }.into();
    }
    // Zero may have a sign.
    if value.fract() == 0.0 && value != 0.0 && value.abs() < 10_u64.pow(digits as u32) as f64 {
        return itoa::Buffer::new().format(value as i64).into();
    }
    let scientific = format!("{:.*e}", digits - 1, value.abs());
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or_default();
    let sign = if value.is_sign_negative() { "-" } else { "" };
    let mantissa = mantissa.trim_end_matches('0').trim_end_matches('.');
    if exponent < -4 || exponent >= digits as i32 {
        return format!("{sign}{mantissa}e{exponent:+03}");
    }
    // The same digits, with the point moved.
    let mut text = mantissa.replace('.', "");
    match usize::try_from(exponent + 1) {
        Ok(0) | Err(_) => text.insert_str(0, &"0.000"[..(1 - exponent) as usize]),
        Ok(whole) if whole < text.len() => text.insert(whole, '.'),
        Ok(whole) => text.extend(std::iter::repeat_n('0', whole - text.len())),
    }
    text.insert_str(0, sign);
    text
}

/// The number at the beginning of a text, and its length. Also takes hexadecimal integers, `inf`
/// and `nan`.
pub(super) fn prefix(text: &[u8]) -> Option<(f64, usize)> {
    let is_negative = text.first() == Some(&b'-');
    let rest = &text[usize::from(is_negative)..];
    let (value, length) = match rest {
        [b'0', b'x' | b'X', digits @ ..] if digits.first().is_some_and(u8::is_ascii_hexdigit) => {
            let count = digits.iter().take_while(|byte| byte.is_ascii_hexdigit()).count();
            let digit = |sum: f64, byte: &u8| {
                sum * 16.0 + f64::from(char::from(*byte).to_digit(16).unwrap_or_default())
            };
            (digits[..count].iter().fold(0.0, digit), count + 2)
        }
        _ => {
            let words =
                [(&b"infinity"[..], f64::INFINITY), (b"inf", f64::INFINITY), (b"nan", f64::NAN)];
            let begins = |word: &[u8]| {
                rest.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word))
            };
            match words.iter().find(|(word, _)| begins(word)) {
                Some((word, value)) => (*value, word.len()),
                None => decimal(rest)?,
            }
        }
    };
    Some((if is_negative { -value } else { value }, length + usize::from(is_negative)))
}

fn decimal(text: &[u8]) -> Option<(f64, usize)> {
    let digits = |from: usize| text[from..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let mut end = digits(0);
    if end == 0 {
        return None;
    }
    if text.get(end) == Some(&b'.') {
        end += 1 + digits(end + 1);
    }
    if let Some(b'e' | b'E') = text.get(end) {
        let sign = usize::from(matches!(text.get(end + 1), Some(b'+' | b'-')));
        let exponent = text.get(end + 1 + sign..).map_or(0, |_| digits(end + 1 + sign));
        if exponent > 0 {
            end += 1 + sign + exponent;
        }
    }
    Some((std::str::from_utf8(&text[..end]).ok()?.parse().ok()?, end))
}

/// A value that is a number. `mlua` keeps integers apart.
pub(super) fn number_of(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| value.as_integer().map(|number| number as f64))
}

/// An argument that a library of C takes as a number. Lua converts texts like "7".
pub(super) fn as_number(lua: &Lua, value: Option<&Value>) -> Option<f64> {
    lua.coerce_number(value?.clone()).ok().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_printed_as_in_c() {
        for (value, digits, expected) in [
            (3.0, 17, "3"),
            (0.1, 17, "0.10000000000000001"),
            (0.1, 14, "0.1"),
            (1.0 / 3.0, 14, "0.33333333333333"),
            (1e20, 17, "1e+20"),
            (1e14, 14, "1e+14"),
            (123_456.0, 14, "123456"),
            (1e300, 17, "1.0000000000000001e+300"),
            (1.5e-7, 17, "1.4999999999999999e-07"),
            (-0.0, 17, "-0"),
            (0.0, 14, "0"),
            (0.0001, 14, "0.0001"),
            (-0.025, 14, "-0.025"),
            (-120.5, 14, "-120.5"),
            (99_999_999_999_999.0, 14, "99999999999999"),
            (99_999_999_999_999.9, 14, "1e+14"),
            (9.999_999_999_999_999, 14, "10"),
            (f64::NEG_INFINITY, 17, "-inf"),
        ] {
            assert_eq!(text(value, digits), expected);
        }
    }

    #[test]
    fn numbers_are_read_as_in_c() {
        for (text, expected) in [
            ("1,", Some((1.0, 1))),
            ("-01.50x", Some((-1.5, 6))),
            ("1e5]", Some((1e5, 3))),
            ("1e]", Some((1.0, 1))),
            ("0x10", Some((16.0, 4))),
            ("-inf", Some((f64::NEG_INFINITY, 4))),
            ("-", None),
            ("n", None),
        ] {
            assert_eq!(prefix(text.as_bytes()), expected, "{text}");
        }
    }
}
