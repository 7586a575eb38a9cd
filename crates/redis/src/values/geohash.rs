//! Geohashes for the geospatial index: encoding, distances, and the ranges that a search must read.
//!
//! A point's *number* is its geohash. The ranges of longitude and latitude are each halved 26
//! times, as in Redis, which is exact to 0.6 m. The number interleaves the bits that say which half
//! has the point. So each cell of the grid, at any coarseness, is one range of numbers.

use std::ops::Range;

/// The bits of each coordinate.
const STEPS: u32 = 26;
/// The bits of a geohash.
const BITS: u32 = 2 * STEPS;
/// Redis' radius of the earth, in metres.
const EARTH: f64 = 6_372_797.560_856;
/// Web maps end at these degrees, and so does Redis.
const LONGITUDES: Degrees = Degrees { low: -180.0, high: 180.0 };
const LATITUDES: Degrees = Degrees { low: -85.051_128_78, high: 85.051_128_78 };

/// A range of longitudes or latitudes, with both ends.
#[derive(Clone, Copy)]
struct Degrees {
    low: f64,
    high: f64,
}

/// A position on the earth, in degrees.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Point {
    pub(crate) longitude: f64,
    pub(crate) latitude: f64,
}

/// The part of the earth that a search covers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Shape {
    /// A circle with this radius in metres.
    Circle(f64),
    /// A box with this width and height in metres.
    Box(f64, f64),
}

/// Moves bit N to bit 2N, for interleaving.
fn spread(bits: u32) -> u64 {
    let masks = [
        (16, 0x0000_ffff_0000_ffff),
        (8, 0x00ff_00ff_00ff_00ff),
        (4, 0x0f0f_0f0f_0f0f_0f0f),
        (2, 0x3333_3333_3333_3333),
        (1, 0x5555_5555_5555_5555),
    ];
    masks.iter().fold(u64::from(bits), |bits, (shift, mask)| (bits | bits << shift) & mask)
}

/// The inverse of `spread`: moves bit 2N to bit N.
fn gather(bits: u64) -> u32 {
    let masks = [
        (1, 0x3333_3333_3333_3333),
        (2, 0x0f0f_0f0f_0f0f_0f0f),
        (4, 0x00ff_00ff_00ff_00ff),
        (8, 0x0000_ffff_0000_ffff),
        (16, 0x0000_0000_ffff_ffff_u64),
    ];
    let first = bits & 0x5555_5555_5555_5555;
    masks.iter().fold(first, |bits, (shift, mask)| (bits | bits >> shift) & mask) as u32
}

/// Divides a range into 2^`steps` equal cells, and returns the index of the cell with `value`. The
/// upper end belongs to the last cell.
fn part(value: f64, Degrees { low, high }: Degrees, steps: u32) -> u32 {
    let parts = 1_u32 << steps;
    (((value - low) / (high - low) * f64::from(parts)) as u32).min(parts - 1)
}

fn number(place: Point, latitudes: Degrees) -> u64 {
    spread(part(place.latitude, latitudes, STEPS))
        | spread(part(place.longitude, LONGITUDES, STEPS)) << 1
}

impl Point {
    /// `None` if the point is beyond the edge of the map.
    pub(crate) fn new(longitude: f64, latitude: f64) -> Option<Self> {
        let is_within = |value: f64, Degrees { low, high }: Degrees| (low..=high).contains(&value);
        let place = Self { longitude, latitude };
        (is_within(longitude, LONGITUDES) && is_within(latitude, LATITUDES)).then_some(place)
    }

    /// The point's geohash, which is its score in the sorted set.
    pub(crate) fn number(self) -> u64 {
        number(self, LATITUDES)
    }

    /// The centre of the cell with this geohash.
    pub(crate) fn of(number: u64) -> Self {
        let middle = |part: u32, Degrees { low, high }: Degrees| {
            let parts = f64::from(1_u32 << STEPS);
            let at = |part: u32| low + f64::from(part) / parts * (high - low);
            ((at(part) + at(part + 1)) / 2.0).clamp(low, high)
        };
        Self {
            longitude: middle(gather(number >> 1), LONGITUDES),
            latitude: middle(gather(number), LATITUDES),
        }
    }

    /// The reply of GEOHASH: the standard geohash, whose latitudes reach ±90°. The bits suffice for
    /// ten letters, so the eleventh is always `0`.
    pub(crate) fn text(self) -> String {
        const LETTERS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        const COUNT: u32 = 10;
        let number = number(self, Degrees { low: -90.0, high: 90.0 });
        let letter = |at| char::from(LETTERS[(number >> (BITS - 5 * at) & 31) as usize]);
        (1..=COUNT).map(letter).chain(['0']).collect()
    }

    /// The great-circle distance in metres, by the haversine formula.
    pub(crate) fn distance(self, other: Self) -> f64 {
        let (from, to) = (self.latitude.to_radians(), other.latitude.to_radians());
        let across = ((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0).sin();
        if across == 0.0 {
            return EARTH * (to - from).abs();
        }
        let along = ((to - from) / 2.0).sin();
        let part = along * along + from.cos() * to.cos() * across * across;
        2.0 * EARTH * part.sqrt().asin()
    }
}

impl Shape {
    /// The distance from `middle` to `place`, if the shape around `middle` contains `place`.
    pub(crate) fn distance(self, middle: Point, place: Point) -> Option<f64> {
        match self {
            Self::Circle(radius) => {
                Some(middle.distance(place)).filter(|distance| *distance <= radius)
            }
            Self::Box(width, height) => {
                // The width counts along the latitude of `place`, as in Redis.
                let along = Point { longitude: place.longitude, ..middle };
                let along = Point { latitude: place.latitude, ..along };
                let across = Point { longitude: middle.longitude, ..along };
                let is_within = EARTH
                    * (place.latitude.to_radians() - middle.latitude.to_radians()).abs()
                    <= height / 2.0
                    && along.distance(across) <= width / 2.0;
                is_within.then(|| middle.distance(place))
            }
        }
    }

    /// Sorted ranges of geohashes that cover the shape around `middle`, and some points outside it.
    pub(crate) fn ranges(self, middle: Point) -> Vec<Range<u64>> {
        /// The most grid cells, in each direction, that cover the shape's bounding box.
        const MOST_PARTS: u32 = 3;
        let (width, height) = match self {
            Self::Circle(radius) => (2.0 * radius, 2.0 * radius),
            Self::Box(width, height) => (width, height),
        };
        // The bounding box reaches `up` degrees north and south, and `aside` degrees east and west.
        let up = (height / 2.0 / EARTH).to_degrees();
        let latitudes =
            ((middle.latitude - up).max(LATITUDES.low), (middle.latitude + up).min(LATITUDES.high));
        // A degree of longitude is shortest at the edge that is nearer to a pole.
        let narrow = latitudes.0.abs().max(latitudes.1.abs()).to_radians().cos();
        let half_angle_sine = (width / 2.0 / (2.0 * EARTH * narrow)).min(1.0);
        let aside = (2.0 * half_angle_sine.asin()).to_degrees();
        let around = aside >= 180.0;
        let (west, east) = (middle.longitude - aside, middle.longitude + aside);
        // A box that crosses the antimeridian is split in two.
        let longitudes = match () {
            () if around => vec![(LONGITUDES.low, LONGITUDES.high)],
            () if west < LONGITUDES.low => {
                vec![(LONGITUDES.low, east), (west + 360.0, LONGITUDES.high)]
            }
            () if east > LONGITUDES.high => {
                vec![(west, LONGITUDES.high), (LONGITUDES.low, east - 360.0)]
            }
            () => vec![(west, east)],
        };
        // Cover each box with the finest grid that needs few cells. Each cell is one range.
        let mut ranges = Vec::new();
        for longitudes in longitudes {
            let parts = |steps: u32| {
                let of = |value, whole| part(value, whole, steps);
                let along = of(latitudes.0, LATITUDES)..of(latitudes.1, LATITUDES) + 1;
                (of(longitudes.0, LONGITUDES)..of(longitudes.1, LONGITUDES) + 1, along)
            };
            let fits = |steps: &u32| {
                let (across, along) = parts(*steps);
                across.len() as u32 <= MOST_PARTS && along.len() as u32 <= MOST_PARTS
            };
            let steps = (0..=STEPS).rev().find(fits).unwrap_or(0);
            let (across, along) = parts(steps);
            let shift = 2 * (STEPS - steps);
            for x in across {
                ranges.extend(along.clone().map(|y| {
                    let first = spread(y) | spread(x) << 1;
                    first << shift..(first + 1) << shift
                }));
            }
        }
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.dedup();
        ranges
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn place() -> impl Strategy<Value = Point> {
        let longitude = prop_oneof![-180.0..=180.0, Just(180.0), Just(-180.0), 179.9..=180.0];
        let latitude = prop_oneof![-85.05..=85.05, 84.0..=85.05, Just(0.0)];
        (longitude, latitude).prop_map(|(longitude, latitude)| Point { longitude, latitude })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]
        #[test]
        fn a_number_is_exact_to_a_metre(place in place()) {
            let near = Point::of(place.number());
            prop_assert!(place.distance(near) < 1.0, "{near:?}");
            prop_assert_eq!(near.number(), place.number());
        }

        #[test]
        fn ranges_have_all_places_of_a_shape(
            middle in place(),
            others in prop::collection::vec(place(), 20),
            size in prop_oneof![1.0..1000.0, 1e3..1e6, 1e6..3e7],
            is_box in any::<bool>(),
        ) {
            let shape = if is_box { Shape::Box(size, size / 2.0) } else { Shape::Circle(size) };
            let ranges = shape.ranges(middle);
            prop_assert!(ranges.len() <= 18);
            let mut others = others;
            // Some that are near.
            let near = |part: f64| Point {
                longitude: (middle.longitude + part * size / 1e5).clamp(-180.0, 180.0),
                latitude: (middle.latitude + part * size / 3e5).clamp(-85.05, 85.05),
            };
            others.extend((-10..10).map(|part| near(f64::from(part) / 10.0)));
            for other in others {
                let number = other.number();
                if shape.distance(middle, Point::of(number)).is_some() {
                    prop_assert!(ranges.iter().any(|range| range.contains(&number)), "{other:?}");
                }
            }
        }
    }
}
