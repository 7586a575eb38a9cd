//! Adds decimal numbers exactly, for INCRBYFLOAT.
//!
//! Redis adds 80-bit floats, which no Rust type has. It prints 17 digits after the point, so the
//! sum of usual numbers is the same. Where Redis rounds, as in `10.6 + 1000 =
//! 1010.59999999999999998`, this sum is exact.

use crate::protocol::reply::Reply;

/// Digits after the point.
const SCALE: u32 = 17;
/// One, as a multiple of the last digit.
const ONE: i128 = 10_i128.pow(SCALE);

/// The sum of two numbers in decimal text.
///
/// # Errors
/// The words of Redis, if one is no number or the sum is too large.
pub(crate) fn sum(before: &[u8], delta: &[u8]) -> Result<String, Reply> {
    let parsed = |text| parse(text).ok_or_else(|| Reply::error("ERR value is not a valid float"));
    let sum = match (parsed(before)?, parsed(delta)?) {
        (Number::Finite(before, lower), Number::Finite(delta, more)) => {
            // Rounds the sum of the further digits, half away from zero.
            let carry = (lower + more + (lower + more).signum() * ONE / 2) / ONE;
            before.checked_add(delta).and_then(|sum| sum.checked_add(carry))
        }
        _ => None,
    };
    let sum = sum.ok_or_else(|| Reply::error("ERR increment would produce NaN or Infinity"))?;
    Ok(shown(sum))
}

enum Number {
    /// In multiples of the last digit, and then as many further digits again.
    Finite(i128, i128),
    /// Infinite, or too large for the sum.
    Large,
}

/// Reads digits with an optional sign, point and exponent. Digits after the 34th behind the point
/// are lost.
fn parse(text: &[u8]) -> Option<Number> {
    let text = std::str::from_utf8(text).ok()?;
    // The library knows the syntax. Its value shows whether the number is in reach.
    let float: f64 = text.parse().ok()?;
    if float.is_nan() {
        return None;
    }
    if float.abs() >= i128::MAX as f64 / ONE as f64 / 2.0 {
        return Some(Number::Large);
    }
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let exponent: i32 = exponent.parse().ok()?;
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let is_negative = whole.starts_with('-');
    let digits = whole.trim_start_matches(['-', '+']);
    // The place of the first digit, counted from the last one of the sum.
    let first = digits.len() as i64 + i64::from(exponent) + i64::from(SCALE);
    let mut parts = [0_i128; 2];
    for (at, digit) in digits.bytes().chain(fraction.bytes()).enumerate() {
        let place = first - 1 - at as i64;
        let (part, place) = if place < 0 { (1, place + i64::from(SCALE)) } else { (0, place) };
        if digit != b'0' && place >= 0 {
            let unit = 10_i128.checked_pow(u32::try_from(place).ok()?)?;
            parts[part] += i128::from(digit - b'0') * unit;
        }
    }
    let [value, lower] = parts.map(|part| if is_negative { -part } else { part });
    Some(Number::Finite(value, lower))
}

fn shown(value: i128) -> String {
    let sign = if value < 0 { "-" } else { "" };
    let (whole, fraction) =
        (value.unsigned_abs() / ONE as u128, value.unsigned_abs() % ONE as u128);
    let text = format!("{sign}{whole}.{fraction:017}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_are_exact_decimals() {
        for (before, delta, expected) in [
            ("10.50", "0.1", "10.6"),
            ("5.0e3", "2.0e2", "5200"),
            ("0.1", "0.2", "0.3"),
            ("3", "-3.25", "-0.25"),
            ("9223372036854775807", "0.5", "9223372036854775807.5"),
            ("0", "1e-17", "0.00000000000000001"),
            ("0", "1e-18", "0"),
            ("0", "6e-18", "0.00000000000000001"),
            ("0", "-0.123456789012345678", "-0.12345678901234568"),
            ("0.000000000000000004", "0.000000000000000004", "0.00000000000000001"),
            ("0", "0.999999999999999999", "1"),
            ("0", ".5", "0.5"),
            ("-1.5E1", "+5.", "-10"),
            ("100", "0", "100"),
        ] {
            assert_eq!(sum(before.as_bytes(), delta.as_bytes()).unwrap(), expected);
        }
        for (delta, expected) in [
            ("x", "not a valid float"),
            ("", "not a valid float"),
            (" 1", "not a valid float"),
            ("nan", "not a valid float"),
            ("inf", "NaN or Infinity"),
            ("1e300", "NaN or Infinity"),
            ("1e99999999999", "NaN or Infinity"),
        ] {
            let Err(Reply::Error(error)) = sum(b"1", delta.as_bytes()) else { panic!("{delta}") };
            assert!(error.contains(expected), "{delta}: {error}");
        }
    }
}
