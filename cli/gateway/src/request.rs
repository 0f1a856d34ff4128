//! Parses commands: arrays of bulk strings, and inline commands. Nothing nests in a command.
//!
//! The parser keeps only positions in its caller's buffer, and goes on where it has stopped, so a
//! command that arrives in many pieces is read once.

use std::ops::Range;

use crate::limits::{ARGUMENT_BYTES_MAX, ARGUMENTS_MAX, INLINE_BYTES_MAX};

/// The longest line with a length: its type, a sign, 20 digits, CR and LF.
const LENGTH_LINE_BYTES_MAX: usize = 24;

/// Why no command can be read. The connection ends with this error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolError {
    #[error("invalid multibulk length: a command has at most {ARGUMENTS_MAX} arguments")]
    Count,
    #[error("invalid bulk length: an argument has at most {ARGUMENT_BYTES_MAX} bytes")]
    Length,
    #[error("expected '$', got '{}'", .0.escape_ascii())]
    NoBulk(u8),
    #[error("an argument is longer than its length says")]
    NoEnd,
    #[error("too big request: the limit is {0} bytes")]
    TooLarge(usize),
    #[error("an inline command takes no quotes: send an array")]
    Quotes,
}

/// A command: its name and its arguments.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Request<'a> {
    /// The whole command as it arrived.
    pub(crate) bytes: &'a [u8],
    ranges: &'a [Range<usize>],
}

impl<'a> Request<'a> {
    /// The number of arguments, the name included. It is 0 for an empty line.
    pub(crate) const fn len(&self) -> usize {
        self.ranges.len()
    }

    /// An argument; the name is number 0.
    pub(crate) fn get(&self, at: usize) -> Option<&'a [u8]> {
        Some(&self.bytes[self.ranges.get(at)?.clone()])
    }

    /// The arguments after the name.
    pub(crate) fn arguments(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let bytes = self.bytes;
        self.ranges
            .iter()
            .skip(1)
            .map(move |range| &bytes[range.clone()])
    }
}

/// The progress within one command.
#[derive(Debug, Default)]
pub(crate) struct Parser {
    ranges: Vec<Range<usize>>,
    /// The arguments that are still to come. It is 0 between two commands.
    left: usize,
    /// The bytes of the command that have been read.
    read: usize,
}

impl Parser {
    pub(crate) const fn held_bytes(&self) -> usize {
        self.ranges.capacity() * size_of::<Range<usize>>()
    }

    /// Parses the command at the start of `input`, up to a size of `bytes_max`. Returns `None` if
    /// it is incomplete. The next call must then pass the same input with more bytes appended.
    pub(crate) fn parse<'a>(
        &'a mut self,
        input: &'a [u8],
        bytes_max: usize,
    ) -> Result<Option<Request<'a>>, ProtocolError> {
        let length = match input.first() {
            None => None,
            Some(b'*') => self.array(input, bytes_max)?,
            Some(_) => self.inline(input, bytes_max.min(INLINE_BYTES_MAX))?,
        };
        Ok(length.map(|length| {
            self.read = 0;
            Request {
                bytes: &input[..length],
                ranges: &self.ranges,
            }
        }))
    }

    fn array(&mut self, input: &[u8], bytes_max: usize) -> Result<Option<usize>, ProtocolError> {
        if self.left == 0 {
            let Some((count, line)) = length(input, ARGUMENTS_MAX, ProtocolError::Count)? else {
                return Ok(None);
            };
            self.ranges.clear();
            self.left = count;
            self.read = line;
        }
        while self.left > 0 {
            let rest = &input[self.read..];
            if let Some(other) = rest.first().filter(|first| **first != b'$') {
                return Err(ProtocolError::NoBulk(*other));
            }
            let Some((bytes, line)) = length(rest, ARGUMENT_BYTES_MAX, ProtocolError::Length)?
            else {
                return Ok(None);
            };
            let argument = self.read + line..self.read + line + bytes;
            if argument.end + 2 > bytes_max {
                return Err(ProtocolError::TooLarge(bytes_max));
            }
            match input.get(argument.end..argument.end + 2) {
                None => return Ok(None),
                Some(b"\r\n") => {
                    self.left -= 1;
                    self.read = argument.end + 2;
                }
                Some(_) => return Err(ProtocolError::NoEnd),
            }
            self.ranges.push(argument);
        }
        Ok(Some(self.read))
    }

    fn inline(&mut self, input: &[u8], bytes_max: usize) -> Result<Option<usize>, ProtocolError> {
        let input = &input[..input.len().min(bytes_max)];
        let Some(end) = input[self.read..].iter().position(|byte| *byte == b'\n') else {
            self.read = input.len();
            return if input.len() < bytes_max {
                Ok(None)
            } else {
                Err(ProtocolError::TooLarge(bytes_max))
            };
        };
        let line = &input[..=self.read + end];
        let mut first = 0;
        // Refuse quotes: Redis strips them, so keeping them would store a different value.
        if line.iter().any(|byte| matches!(byte, b'"' | b'\'')) {
            return Err(ProtocolError::Quotes);
        }
        self.ranges.clear();
        for word in line.split(u8::is_ascii_whitespace) {
            self.ranges
                .extend((!word.is_empty()).then(|| first..first + word.len()));
            first += word.len() + 1;
        }
        Ok(Some(line.len()))
    }
}

/// Reads a line of a type byte and a length up to `most`. Returns the length and the line's size,
/// or `None` if the line is not complete.
#[inline]
fn length(
    input: &[u8],
    most: usize,
    invalid: ProtocolError,
) -> Result<Option<(usize, usize)>, ProtocolError> {
    let mut number = 0;
    for (at, byte) in input.iter().enumerate().skip(1) {
        match (byte, input.get(at + 1)) {
            (b'0'..=b'9', _) if at < LENGTH_LINE_BYTES_MAX => {
                number = number * 10 + usize::from(byte - b'0');
                if number > most {
                    return Err(invalid);
                }
            }
            (b'\r', Some(b'\n')) if at > 1 => return Ok(Some((number, at + 2))),
            (b'\r', None) => break,
            _ => return Err(invalid),
        }
    }
    Ok(None)
}

/// The commands in `input` if it arrives `step` bytes at a time, and the error that ends them.
fn parse_all(
    input: &[u8],
    step: usize,
    bytes_max: usize,
) -> (Vec<Vec<&[u8]>>, Option<ProtocolError>) {
    let mut parser = Parser::default();
    let mut commands = Vec::new();
    let mut first = 0;
    let mut end = 0;
    loop {
        match parser.parse(&input[first..end], bytes_max) {
            Ok(Some(request)) => {
                let argument = |range: &Range<usize>| &input[first..][range.clone()];
                commands.push(request.ranges.iter().map(argument).collect());
                first += request.bytes.len();
            }
            Ok(None) if end < input.len() => end = input.len().min(end.saturating_add(step)),
            ended => return (commands, ended.err()),
        }
    }
}

/// The fuzz target: any input gives the same commands, however it is cut into pieces.
///
/// # Panics
/// If it does not.
pub fn fuzz(input: &[u8]) {
    let whole = parse_all(input, usize::MAX, 256);
    for step in [1, 7] {
        assert_eq!(parse_all(input, step, 256), whole);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_read_from_any_pieces() {
        let input =
            b"*2\r\n$3\r\nGET\r\n$4\r\na\r\nb\r\nPING  x\r\n\r\n*0\r\n*1\r\n$0\r\n\r\n*1\r\n$1";
        let wanted: [&[&[u8]]; 5] = [&[b"GET", b"a\r\nb"], &[b"PING", b"x"], &[], &[], &[b""]];
        for step in 1..input.len() {
            let (commands, error) = parse_all(input, step, 100);
            assert_eq!((commands, error), (wanted.map(Vec::from).into(), None));
        }
    }

    /// I-12: an oversized length is refused before its bytes arrive.
    #[test]
    fn a_bad_length_is_refused_before_its_bytes_arrive() {
        for (input, error) in [
            (&b"*1048577"[..], ProtocolError::Count),
            (b"*-1\r\n", ProtocolError::Count),
            (b"*000000000000000000000000000", ProtocolError::Count),
            (b"*1\r\n$99999999999999999999999", ProtocolError::Length),
            (b"*1\r\n$\r\n", ProtocolError::Length),
            (b"*1\r\n$100\r\n", ProtocolError::TooLarge(100)),
            (b"*1\r\n*1\r\n", ProtocolError::NoBulk(b'*')),
            (b"*1\r\n$1\r\nab\r\n", ProtocolError::NoEnd),
            (&[b'x'; 100], ProtocolError::TooLarge(100)),
            (b"SET a \"b c\"\r\n", ProtocolError::Quotes),
        ] {
            assert_eq!(parse_all(input, 1, 100), (Vec::new(), Some(error)));
        }
    }
}
