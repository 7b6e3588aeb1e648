//! A minimal terminal screen, with the control sequences that `m2t` uses.

#[derive(Default)]
pub(super) struct Screen {
    cells: Vec<Vec<char>>,
    at: (usize, usize),
    /// Bytes of an incomplete control sequence or character.
    rest: Vec<u8>,
    pub(super) is_on_second: bool,
    pub(super) was_on_second: bool,
    pub(super) shows_cursor: bool,
}

impl Screen {
    pub(super) fn resize(&mut self, (columns, rows): (u16, u16)) {
        self.cells = vec![vec![' '; usize::from(columns)]; usize::from(rows)];
    }

    pub(super) fn rows(&self) -> Vec<String> {
        self.cells.iter().map(|row| row.iter().collect()).collect()
    }

    pub(super) fn write(&mut self, bytes: &[u8]) {
        self.rest.extend_from_slice(bytes);
        while let Some(used) = self.take() {
            self.rest.drain(..used);
        }
    }

    /// Handles one character or control sequence. Returns its length in bytes, or `None` if it is incomplete.
    fn take(&mut self) -> Option<usize> {
        match *self.rest.first()? {
            0x1b => self.take_sequence(),
            b'\n' => {
                self.at.0 += 1;
                Some(1)
            }
            b'\r' => {
                self.at.1 = 0;
                Some(1)
            }
            0..0x20 => Some(1),
            first => {
                let length = match first {
                    0xF0.. => 4,
                    0xE0.. => 3,
                    0xC0.. => 2,
                    _ => 1,
                };
                let letter = std::str::from_utf8(self.rest.get(..length)?)
                    .ok()?
                    .chars()
                    .next()?;
                self.put(letter);
                Some(length)
            }
        }
    }

    /// Handles `ESC [ parameters letter`. Skips two bytes of any other sequence.
    fn take_sequence(&mut self) -> Option<usize> {
        if *self.rest.get(1)? != b'[' {
            return Some(2);
        }
        let end = 2 + self.rest[2..]
            .iter()
            .position(|byte| (0x40..0x7F).contains(byte))?;
        let parameters = String::from_utf8_lossy(&self.rest[2..end]).into_owned();
        let number = |i: usize| {
            parameters
                .split(';')
                .nth(i)
                .and_then(|text| text.parse().ok())
                .unwrap_or(1_usize)
        };
        match (self.rest[end], parameters.as_str()) {
            (b'H', _) => self.at = (number(0) - 1, number(1) - 1),
            (b'K', _) => self
                .cells
                .get_mut(self.at.0)
                .into_iter()
                .flatten()
                .skip(self.at.1)
                .for_each(|cell| *cell = ' '),
            (b'J', _) => self.cells.iter_mut().for_each(|row| row.fill(' ')),
            (b'h', "?1049") => (self.is_on_second, self.was_on_second) = (true, true),
            (b'l', "?1049") => {
                self.is_on_second = false;
                self.cells.iter_mut().for_each(|row| row.fill(' '));
                self.at = (0, 0);
            }
            (b'h', "?25") => self.shows_cursor = true,
            (b'l', "?25") => self.shows_cursor = false,
            _ => {}
        }
        Some(end + 1)
    }

    fn put(&mut self, letter: char) {
        // Scroll when text goes below the last row, as a terminal does.
        while self.at.0 >= self.cells.len() && !self.cells.is_empty() {
            let mut first = self.cells.remove(0);
            first.fill(' ');
            self.cells.push(first);
            self.at.0 -= 1;
        }
        if let Some(cell) = self
            .cells
            .get_mut(self.at.0)
            .and_then(|row| row.get_mut(self.at.1))
        {
            *cell = letter;
        }
        self.at.1 += 1;
    }
}
