//! Limits on the size of a table. `docs/data.md` states them.

/// Columns of a table. ImageNet-21k with a column per class has a third of them.
const MAX_COLUMNS: usize = 1 << 16;
/// Cells of a table, with the empty ones. Each takes about 60 bytes of memory.
const MAX_CELLS: usize = 1 << 27;
/// Cells of a table for each one that its file has, so that a small file cannot stand for a huge table.
const MAX_SPARSITY: usize = 64;
/// A table of so many cells may have any share of empty ones.
const FEW_CELLS: usize = 1 << 20;

/// The extent of a table.
#[derive(Clone, Copy)]
pub(super) struct Size {
    pub(super) n_rows: usize,
    pub(super) n_columns: usize,
    /// The cells that the file has. Rows may end early, and objects may lack keys.
    pub(super) n_written: usize,
}

impl Size {
    pub(super) fn check(self, file: &str) -> Result<(), String> {
        let Self {
            n_rows, n_columns, ..
        } = self;
        let n_cells = n_rows.saturating_mul(n_columns);
        let problem = if n_columns > MAX_COLUMNS {
            format!("{n_columns} columns, more than the limit of {MAX_COLUMNS}")
        } else if n_cells > MAX_CELLS {
            format!("more cells than the limit of {MAX_CELLS}")
        } else if n_cells > FEW_CELLS.max(MAX_SPARSITY * self.n_written) {
            format!("{n_columns} columns or keys, of which most of its {n_rows} rows have only a few")
        } else {
            return Ok(());
        };
        Err(format!(
            "{file} has {problem}; save a table with a column of images and one of classes"
        ))
    }
}
