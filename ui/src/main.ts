import { mount } from "svelte";

import "./shared/style.css";
import App from "./app/App.svelte";
import { followLoginLink } from "./app/login";

void followLoginLink().then(() => mount(App, { target: document.body }));
