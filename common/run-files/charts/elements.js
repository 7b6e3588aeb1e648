// Creates elements. Text is never parsed as HTML, so that a machine's name cannot inject markup.

const SVG = "http://www.w3.org/2000/svg";

export const byId = (id) => document.getElementById(id);

function filled(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== undefined && value !== null && value !== false) node.setAttribute(name, value === true ? "" : value);
  }
  node.append(...children.filter((child) => child !== undefined && child !== null));
  return node;
}

export const element = (name, attributes = {}, ...children) => filled(document.createElement(name), attributes, children);

export const shape = (name, attributes = {}, ...children) => filled(document.createElementNS(SVG, name), attributes, children);

/** Sets a text only if it changed, so that screen readers and selections are not disturbed. */
export function say(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

/** Columns are {title, cell(row), number, wide}. Shows `nothing` if there are no rows. */
export function fillTable(table, columns, rows, nothing) {
  if (rows.length === 0) {
    table.replaceChildren(element("tbody", {}, element("tr", {}, element("td", { class: "empty" }, nothing))));
    return;
  }
  const kind = (column) => (column.number ? "number" : column.wide ? "wide" : undefined);
  const head = element("tr", {}, ...columns.map((column) => element("th", { scope: "col", class: kind(column) }, column.title)));
  const cell = (column, row) => element("td", { class: kind(column), "data-title": column.title }, column.cell(row));
  const lines = rows.map((row) => element("tr", {}, ...columns.map((column) => cell(column, row))));
  table.replaceChildren(element("thead", {}, head), element("tbody", {}, ...lines));
}
