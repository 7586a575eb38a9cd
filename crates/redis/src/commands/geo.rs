//! The geospatial commands. A geospatial index is a sorted set whose scores are
//! [geohashes](crate::values::geohash).
//!
//! All searches share `Search`: it reads the ranges of geohashes that cover a circle or a box,
//! and keeps the members inside that shape.

use std::ops::Bound;

use bytes::Bytes;

use crate::{
    admission::quota,
    planning::{
        command::{Command, Keys, Run},
        plan::Plan,
    },
    planted::{self, Bug},
    protocol::{
        arguments::{Arguments, integer},
        errors::SYNTAX,
        reply::Reply,
    },
    service::CheckedTxn,
    state::{CollectionQuery, CollectionResult, Event, Score, ScoreRule, Span, ValueType, Wanted},
    threshold,
    values::{
        elements::store,
        geohash::{Point, Shape},
        scores,
    },
};

const SORTED_SET: ValueType = ValueType::SortedSet;
threshold! {
    /// How many members a search reads at once.
    const PAGE = 256, at least 1;
}

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new(
        "geoadd",
        -5,
        Keys::Write,
        Run::Data(geoadd),
        "Adds members to a geospatial index",
    ),
    Command::new(
        "geopos",
        -2,
        Keys::Read,
        Run::Data(geopos),
        "Returns the coordinates of members of a geospatial index",
    ),
    Command::new(
        "geodist",
        -4,
        Keys::Read,
        Run::Data(geodist),
        "Returns the distance between two members of a geospatial index",
    ),
    Command::new(
        "geohash",
        -2,
        Keys::Read,
        Run::Data(geohash),
        "Returns the geohashes of members of a geospatial index",
    ),
    Command::new(
        "geosearch",
        -7,
        Keys::Read,
        Run::Data(geosearch),
        "Searches a geospatial index by radius or box",
    ),
    Command::new(
        "geosearchstore",
        -8,
        Keys::WriteTwo,
        Run::Data(geosearchstore),
        "Stores the result of a GEOSEARCH",
    ),
    Command::new(
        "georadius",
        -6,
        Keys::Write,
        Run::Data(georadius),
        "Searches a geospatial index around a point; prefer GEOSEARCH",
    ),
    Command::new(
        "georadius_ro",
        -6,
        Keys::Read,
        Run::Data(georadius_ro),
        "Read-only form of GEORADIUS",
    ),
    Command::new(
        "georadiusbymember",
        -5,
        Keys::Write,
        Run::Data(georadiusbymember),
        "Searches a geospatial index around a member; prefer GEOSEARCH",
    ),
    Command::new(
        "georadiusbymember_ro",
        -5,
        Keys::Read,
        Run::Data(georadiusbymember_ro),
        "Read-only form of GEORADIUSBYMEMBER",
    ),
];

/// Parses a float: a coordinate, and also a radius or a side of a box.
fn degrees(text: &Bytes) -> Result<f64, Reply> {
    scores::score(text).map(Score::value)
}

fn point(longitude: &Bytes, latitude: &Bytes) -> Result<Point, Reply> {
    let (longitude, latitude) = (degrees(longitude)?, degrees(latitude)?);
    Point::new(longitude, latitude).ok_or_else(|| {
        Reply::Error(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"))
    })
}

fn score_of(point: Point) -> Score {
    // A geohash has 52 bits, which an `f64` holds exactly.
    Score::new(point.number() as f64).unwrap_or_default()
}

fn point_of(score: Score) -> Point {
    Point::of(score.value() as u64)
}

/// The metres of a unit.
fn unit(name: &Bytes) -> Result<f64, Reply> {
    match &name.to_ascii_lowercase()[..] {
        b"m" => Ok(1.0),
        b"km" => Ok(1000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1609.34),
        _ => Err(Reply::error("ERR unsupported unit provided. please use M, KM, FT, MI")),
    }
}

/// A distance in a reply.
fn shown(metres: f64, unit: f64) -> Reply {
    Reply::bulk(format!("{:.4}", metres / unit))
}

/// Degrees as Redis writes them.
fn shown_degrees(degrees: f64) -> Reply {
    let text = format!("{degrees:.17}");
    Reply::Double(text.trim_end_matches('0').trim_end_matches('.').to_owned())
}

fn shown_point(point: Point) -> Reply {
    Reply::Array(vec![shown_degrees(point.longitude), shown_degrees(point.latitude)])
}

fn geoadd(arguments: &Arguments) -> Result<Plan, Reply> {
    let (mut rule, mut counts_changed) = (ScoreRule::default(), false);
    let mut rest = &arguments[2..];
    while let [option, after @ ..] = rest {
        match &option.to_ascii_lowercase()[..] {
            b"nx" => rule.if_absent = true,
            b"xx" => rule.if_present = true,
            b"ch" => counts_changed = true,
            _ => break,
        }
        rest = after;
    }
    if rest.is_empty() || !rest.len().is_multiple_of(3) || rule.if_absent && rule.if_present {
        return Err(Reply::error(SYNTAX));
    }
    let members =
        rest.as_chunks().0.iter().map(|[x, y, name]| Ok((name.clone(), score_of(point(x, y)?))));
    super::sorted_sets::add(
        &arguments[1],
        members.collect::<Result<_, Reply>>()?,
        rule,
        counts_changed,
    )
}

/// Reads the coordinates of some members. `reply` gets them in the order of the members.
fn read(
    arguments: &Arguments,
    members: &[Bytes],
    reply: impl FnOnce(Vec<Option<Point>>) -> Reply + Send + 'static,
) -> Result<Plan, Reply> {
    let wanted = Wanted::Scores(members.to_vec());
    Plan::look(&arguments[1], SORTED_SET, wanted, |result| reply(points(result)))
}

fn points(result: CollectionResult) -> Vec<Option<Point>> {
    let scores = result.numbers.into_iter();
    scores.map(|score| score.and_then(Score::from_sortable).map(point_of)).collect()
}

fn geopos(arguments: &Arguments) -> Result<Plan, Reply> {
    read(arguments, &arguments[2..], |points| {
        let shown = |point: Option<Point>| point.map_or(Reply::NullArray, shown_point);
        Reply::Array(points.into_iter().map(shown).collect())
    })
}

fn geohash(arguments: &Arguments) -> Result<Plan, Reply> {
    read(arguments, &arguments[2..], |points| {
        let shown = |point: Option<Point>| Reply::value(point.map(|point| point.text().into()));
        Reply::Array(points.into_iter().map(shown).collect())
    })
}

fn geodist(arguments: &Arguments) -> Result<Plan, Reply> {
    let unit = match &arguments[4..] {
        [] => 1.0,
        [name] => unit(name)?,
        _ => return Err(Reply::error(SYNTAX)),
    };
    read(arguments, &arguments[2..4], move |points| match points[..] {
        [Some(one), Some(other)] => shown(one.distance(other), unit),
        _ => Reply::Null,
    })
}

/// The center of a search.
enum Center {
    Point(Point),
    Member(Bytes),
}

/// A parsed GEOSEARCH or GEORADIUS, or one of their variants.
struct Search {
    from: Center,
    shape: Shape,
    /// The metres of the unit in the reply.
    unit: f64,
    /// True for ASC, false for DESC; `None` leaves the results unsorted.
    nearest_first: Option<bool>,
    /// COUNT, and whether ANY is set, which ends the search once it has that many members.
    count: Option<(usize, bool)>,
    /// WITHCOORD.
    with_coord: bool,
    /// WITHDIST.
    with_dist: bool,
    /// WITHHASH.
    with_hash: bool,
    /// The destination key of STORE or STOREDIST in GEORADIUS.
    to: Option<Bytes>,
    /// STOREDIST: the stored scores are distances, and not geohashes.
    stores_distance: bool,
}

/// Which options a command has.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Search,
    SearchStore,
    Radius,
    RadiusRead,
}

/// The center and the shape of a search, which older commands have before their options.
struct SearchArea {
    from: Center,
    shape: Shape,
    /// Metres per unit of distance.
    unit: f64,
}

impl Search {
    /// Parses the options, which begin at the index `options`. `known` has the center and the
    /// shape, if the command gives them before its options.
    fn parse(
        arguments: &Arguments,
        options: usize,
        known: Option<SearchArea>,
        form: Form,
    ) -> Result<Self, Reply> {
        let mut rest = &arguments[options..];
        let is_search = matches!(form, Form::Search | Form::SearchStore);
        let (mut from, mut shape) = match known {
            Some(SearchArea { from, shape, unit }) => (Some(from), Some((shape, unit))),
            None => (None, None),
        };
        let (mut nearest_first, mut count, mut is_any) = (None, None, false);
        let [mut with_coord, mut with_dist, mut with_hash, mut stores_distance] = [false; 4];
        let mut to = None;
        while let [name, after @ ..] = rest {
            rest = match (&name.to_ascii_lowercase()[..], after) {
                (b"withdist", after) => {
                    with_dist = true;
                    after
                }
                (b"withhash", after) => {
                    with_hash = true;
                    after
                }
                (b"withcoord", after) => {
                    with_coord = true;
                    after
                }
                (b"any", after) => {
                    is_any = true;
                    after
                }
                (b"asc", after) => {
                    nearest_first = Some(true);
                    after
                }
                (b"desc", after) => {
                    nearest_first = Some(false);
                    after
                }
                (b"count", [number, after @ ..]) => {
                    let number = usize::try_from(integer(number)?).ok().filter(|count| *count > 0);
                    count = Some(number.ok_or_else(|| Reply::error("ERR COUNT must be > 0"))?);
                    after
                }
                (b"store", [key, after @ ..]) if form == Form::Radius => {
                    (to, stores_distance) = (Some(key.clone()), false);
                    after
                }
                (b"storedist", [key, after @ ..]) if form == Form::Radius => {
                    (to, stores_distance) = (Some(key.clone()), true);
                    after
                }
                (b"storedist", after) if form == Form::SearchStore => {
                    stores_distance = true;
                    after
                }
                (b"frommember", [member, after @ ..]) if is_search && from.is_none() => {
                    from = Some(Center::Member(member.clone()));
                    after
                }
                (b"fromlonlat", [longitude, latitude, after @ ..])
                    if is_search && from.is_none() =>
                {
                    from = Some(Center::Point(point(longitude, latitude)?));
                    after
                }
                (b"byradius", [radius, name, after @ ..]) if is_search && shape.is_none() => {
                    shape = Some(circle(radius, name)?);
                    after
                }
                (b"bybox", [width, height, name, after @ ..]) if is_search && shape.is_none() => {
                    let unit = unit(name)?;
                    let side = |text, what| {
                        degrees(text).map_err(|_| Reply::Error(format!("ERR need numeric {what}")))
                    };
                    let (width, height) = (side(width, "width")?, side(height, "height")?);
                    if width < 0.0 || height < 0.0 {
                        return Err(Reply::error("ERR height or width cannot be negative"));
                    }
                    shape = Some((Shape::Box(width * unit, height * unit), unit));
                    after
                }
                _ => return Err(Reply::error(SYNTAX)),
            };
        }
        let name = || String::from_utf8_lossy(&arguments[0]);
        let missing = |what| {
            Reply::Error(format!("ERR exactly one of {what} can be specified for {}", name()))
        };
        if is_any && count.is_none() {
            return Err(Reply::error("ERR the ANY argument requires COUNT argument"));
        }
        let stores = to.is_some() || form == Form::SearchStore;
        if stores && (with_coord || with_dist || with_hash) {
            let name = if form == Form::SearchStore {
                "GEOSEARCHSTORE"
            } else {
                "STORE option in GEORADIUS"
            };
            return Err(Reply::Error(format!(
                "ERR {name} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            )));
        }
        let (shape, unit) = shape.ok_or_else(|| missing("BYRADIUS and BYBOX"))?;
        Ok(Self {
            from: from.ok_or_else(|| missing("FROMMEMBER or FROMLONLAT"))?,
            shape,
            unit,
            // COUNT without ANY implies ASC, so that the nearest members remain.
            nearest_first: nearest_first.or_else(|| (count.is_some() && !is_any).then_some(true)),
            count: count.map(|count| (count, is_any)),
            with_coord,
            with_dist,
            with_hash,
            to,
            stores_distance,
        })
    }

    /// The members in the shape, with their distances in metres and their scores.
    fn run(
        &self,
        txn: &mut CheckedTxn<'_>,
        key: &Bytes,
    ) -> Result<Vec<(Bytes, f64, Score)>, Reply> {
        let look = |wanted| CollectionQuery { value_type: SORTED_SET, wanted };
        let center = match &self.from {
            Center::Point(center) => *center,
            Center::Member(member) => {
                let wanted = Wanted::Scores(vec![member.clone()]);
                let found = points(txn.query(key, &look(wanted))?);
                // A missing key has nothing near it.
                if txn.get(key)?.is_none() {
                    return Ok(Vec::new());
                }
                let found = found.into_iter().next().flatten();
                found.ok_or_else(|| Reply::error("ERR could not decode requested zset member"))?
            }
        };
        let mut found = Vec::new();
        let enough =
            self.count.filter(|(_, is_any)| *is_any).map_or(usize::MAX, |(count, _)| count);
        for range in self.shape.ranges(center) {
            let bound = |number: u64| Score::new(number as f64).unwrap_or_default();
            let (low, high) =
                (Bound::Included(bound(range.start)), Bound::Excluded(bound(range.end)));
            for skip in (0..).step_by(PAGE.get()) {
                if found.len() >= enough {
                    break;
                }
                PAGE.note_if(|| skip > 0);
                let span = Span::Scores(low, high);
                let wanted =
                    Wanted::Elements { span, backwards: false, skip, most: PAGE.get() as u64 };
                let page = txn.query(key, &look(wanted))?.elements;
                let (is_last, missing) = (page.len() < PAGE.get(), enough - found.len());
                let inside = page.into_iter().filter_map(|(member, score)| {
                    Some((member, self.shape.distance(center, point_of(score))?, score))
                });
                inside.take(missing).try_for_each(|one| quota::push(&mut found, one))?;
                if is_last || planted::has(Bug::FirstPageOnly) {
                    break;
                }
            }
        }
        if let Some(nearest_first) = self.nearest_first {
            let order = |(_, a, _): &(_, f64, _), (_, b, _): &(_, f64, _)| match nearest_first {
                true => a.total_cmp(b),
                false => b.total_cmp(a),
            };
            quota::sort_by(&mut found, |_| 0, order)?;
        }
        found.truncate(self.count.map_or(usize::MAX, |(count, _)| count));
        Ok(found)
    }

    fn shown(&self, member: Bytes, distance: f64, score: Score) -> Reply {
        let mut parts = vec![Reply::Bulk(member)];
        parts.extend(self.with_dist.then(|| shown(distance, self.unit)));
        parts.extend(self.with_hash.then(|| Reply::Integer(score.value() as i64)));
        parts.extend(self.with_coord.then(|| shown_point(point_of(score))));
        if parts.len() == 1 { parts.remove(0) } else { Reply::Array(parts) }
    }

    /// Plans the search in `key`. `to` is the destination key of GEOSEARCHSTORE.
    fn plan(self, key: &Bytes, to: Option<&Bytes>) -> Result<Plan, Reply> {
        let event = if to.is_some() { Event::GeoSearchStore } else { Event::GeoRadiusStore };
        let (from, to) = (key.clone(), to.cloned().or_else(|| self.to.clone()));
        Plan::optimistic([key], move |txn| {
            let found = self.run(txn, &from)?;
            let Some(to) = &to else {
                let shown = found
                    .into_iter()
                    .map(|(member, distance, score)| Ok(self.shown(member, distance, score)));
                return quota::collect(shown).map(Reply::Array);
            };
            let kept = |distance: f64, score| match self.stores_distance {
                true => Score::new(distance / self.unit).unwrap_or_default(),
                false => score,
            };
            let found =
                found.iter().map(|(name, distance, score)| (&name[..], kept(*distance, *score)));
            store(txn, to, SORTED_SET, event, found)
        })
    }
}

/// Parses a radius and the name of its unit. Returns the circle, and the metres of that unit.
fn circle(radius: &Bytes, name: &Bytes) -> Result<(Shape, f64), Reply> {
    let number = degrees(radius).map_err(|_| Reply::error("ERR need numeric radius"))?;
    if number < 0.0 {
        return Err(Reply::error("ERR radius cannot be negative"));
    }
    let unit = unit(name)?;
    Ok((Shape::Circle(number * unit), unit))
}

fn geosearch(arguments: &Arguments) -> Result<Plan, Reply> {
    Search::parse(arguments, 2, None, Form::Search)?.plan(&arguments[1], None)
}

fn geosearchstore(arguments: &Arguments) -> Result<Plan, Reply> {
    let search = Search::parse(arguments, 3, None, Form::SearchStore)?;
    search.plan(&arguments[2], Some(&arguments[1]))
}

fn around_point(arguments: &Arguments, form: Form) -> Result<Plan, Reply> {
    let from = Center::Point(point(&arguments[2], &arguments[3])?);
    let (shape, unit) = circle(&arguments[4], &arguments[5])?;
    Search::parse(arguments, 6, Some(SearchArea { from, shape, unit }), form)?
        .plan(&arguments[1], None)
}

fn around_member(arguments: &Arguments, form: Form) -> Result<Plan, Reply> {
    let (shape, unit) = circle(&arguments[3], &arguments[4])?;
    let known = SearchArea { from: Center::Member(arguments[2].clone()), shape, unit };
    Search::parse(arguments, 5, Some(known), form)?.plan(&arguments[1], None)
}

fn georadius(arguments: &Arguments) -> Result<Plan, Reply> {
    around_point(arguments, Form::Radius)
}

fn georadius_ro(arguments: &Arguments) -> Result<Plan, Reply> {
    around_point(arguments, Form::RadiusRead)
}

fn georadiusbymember(arguments: &Arguments) -> Result<Plan, Reply> {
    around_member(arguments, Form::Radius)
}

fn georadiusbymember_ro(arguments: &Arguments) -> Result<Plan, Reply> {
    around_member(arguments, Form::RadiusRead)
}
