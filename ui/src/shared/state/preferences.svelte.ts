/** User preferences, kept in local storage rather than in the URL. */

type Theme = "system" | "light" | "dark";

type Zone = "local" | "UTC";

class Preferences {
  #theme = $state(read<Theme>("theme", ["system", "light", "dark"]));
  #zone = $state(read<Zone>("zone", ["local", "UTC"]));

  constructor() {
    this.theme = this.#theme;
  }

  get theme(): Theme {
    return this.#theme;
  }

  /** Applies the theme synchronously, because charts read the colors as soon as they see the change. */
  set theme(theme: Theme) {
    document.documentElement.style.colorScheme = theme === "system" ? "light dark" : theme;
    write("theme", theme);
    this.#theme = theme;
  }

  /** Display time zone. */
  get zone(): Zone {
    return this.#zone;
  }

  set zone(zone: Zone) {
    write("zone", zone);
    this.#zone = zone;
  }
}

function read<T extends string>(name: string, known: [T, ...T[]]): T {
  try {
    return known.find((value) => value === localStorage.getItem(name)) ?? known[0];
  } catch {
    return known[0];
  }
}

/** Storage may be disabled; the preference then lasts until the window is closed. */
function write(name: string, value: string) {
  try {
    localStorage.setItem(name, value);
  } catch {
    return;
  }
}

export const preferences = new Preferences();
