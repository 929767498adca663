/** This browser's query history, newest first. */

const HISTORY_MAX = 30;
const NAME = "statements";

class Statements {
  all = $state.raw<string[]>(read());

  add(sql: string) {
    this.all = [sql, ...this.all.filter((other) => other !== sql)].slice(0, HISTORY_MAX);
    try {
      localStorage.setItem(NAME, JSON.stringify(this.all));
    } catch {
      // Storage may be disabled; the history then lasts until the window is closed.
    }
  }

  clear() {
    this.all = [];
    localStorage.removeItem(NAME);
  }
}

function read(): string[] {
  try {
    const kept: unknown = JSON.parse(localStorage.getItem(NAME) ?? "[]");
    return Array.isArray(kept) ? kept.filter((sql) => typeof sql === "string") : [];
  } catch {
    return [];
  }
}

export const statements = new Statements();
