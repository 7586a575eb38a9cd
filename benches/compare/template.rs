//! Redis commands with placeholders, as the head of `families.txt` describes them. Pure.

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use rand::{RngExt as _, distr::Alphanumeric};

/// A part of a word.
#[derive(Debug, Clone)]
enum Piece {
    Text(Bytes),
    Key,
    Value,
    Number,
    Client,
    RandomBelow(u64),
    SameRandom,
    /// Any so many bytes of twice as many random letters.
    Letters(Bytes),
}

/// What the placeholders of one operation stand for.
#[derive(Debug, Default)]
pub(crate) struct Fillers {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) number: u64,
    pub(crate) client: usize,
}

/// The commands of one operation, each as its words.
#[derive(Debug, Clone)]
pub(crate) struct Template(Vec<Vec<Vec<Piece>>>);

impl Template {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let mut rest = shlex::split(text).context("a quote is not closed")?.into_iter();
        let mut words = Vec::new();
        while let Some(word) = rest.next() {
            let Some(count) = word.strip_suffix('(').and_then(|count| count.parse().ok()) else {
                words.push(word);
                continue;
            };
            let repeated: Vec<_> = rest.by_ref().take_while(|word| word != ")").collect();
            for round in (0_u32..count).map(|round| round.to_string()) {
                words.extend(repeated.iter().map(|word| word.replace("<i>", &round)));
            }
        }
        let commands = words.split(|word| word == ";").filter(|words| !words.is_empty());
        let commands = commands.map(|words| words.iter().map(|word| pieces(word)).collect());
        commands.collect::<Result<_>>().map(Self)
    }

    /// The commands of an operation.
    pub(crate) fn fill(&self, fillers: &Fillers) -> Vec<Vec<Bytes>> {
        let mut random = 0;
        let mut filled = |piece: &Piece| match piece {
            Piece::Text(text) => text.clone(),
            Piece::Key => fillers.key.clone(),
            Piece::Value => fillers.value.clone(),
            Piece::Number => fillers.number.to_string().into(),
            Piece::Client => fillers.client.to_string().into(),
            Piece::RandomBelow(end) => {
                random = rand::random_range(0..*end);
                random.to_string().into()
            }
            Piece::SameRandom => random.to_string().into(),
            Piece::Letters(all) => {
                let start = rand::random_range(0..=all.len() / 2);
                all.slice(start..start + all.len() / 2)
            }
        };
        let mut word = |pieces: &Vec<Piece>| match &pieces[..] {
            [only] => filled(only),
            _ => pieces.iter().map(&mut filled).collect::<Vec<_>>().concat().into(),
        };
        self.0.iter().map(|command| command.iter().map(&mut word).collect()).collect()
    }
}

fn pieces(mut word: &str) -> Result<Vec<Piece>> {
    let text = |text: &str| (!text.is_empty()).then(|| Piece::Text(text.to_owned().into()));
    let mut pieces = Vec::new();
    while let Some((before, rest)) = word.split_once('<') {
        let (name, after) = rest.split_once('>').context("a placeholder is not closed")?;
        pieces.extend(text(before));
        pieces.push(match (name, name.split_at_checked(1)) {
            ("key", _) => Piece::Key,
            ("value", _) => Piece::Value,
            ("n", _) => Piece::Number,
            ("c", _) => Piece::Client,
            ("r", _) => Piece::SameRandom,
            (_, Some(("r", end))) => Piece::RandomBelow(end.parse()?),
            (_, Some(("v", length))) => {
                let letters = rand::rng().sample_iter(Alphanumeric);
                Piece::Letters(letters.take(2 * length.parse::<usize>()?).collect())
            }
            _ => bail!("<{name}> is no placeholder"),
        });
        word = after;
    }
    pieces.extend(text(word));
    Ok(pieces)
}
