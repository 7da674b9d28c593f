// The NestJS application, with ways to fail.
import { Controller, Module, Post, Req, RequestTimeoutException, Res, StreamableFile, UseGuards } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import type { Request, Response } from "express";
import { nestGuard } from "quorate";
import { AppModule, bill, client } from "../nestjs.js";
import { BARE, play } from "./gate.js";

async function handle(request: Request, response: Response) {
  // An interceptor with a timeout also throws while the handler runs.
  const result = await new Promise<Awaited<ReturnType<typeof play>>>((resolve, reject) => {
    const timeOut = () => reject(new RequestTimeoutException());
    play(request.body.topic, response, { client, decision: response.locals.quorate, timeOut }).then(resolve, reject);
  });
  response.status(typeof result === "number" ? result : 200);
  return typeof result === "number" ? undefined : new StreamableFile(result);
}

@Controller()
class EndingsController {
  @Post("endings") @UseGuards(bill)
  billed(@Req() request: Request, @Res({ passthrough: true }) response: Response) {
    return handle(request, response);
  }

  @Post("bare") @UseGuards(nestGuard({ client, ...BARE }))
  bare(@Req() request: Request, @Res({ passthrough: true }) response: Response) {
    return handle(request, response);
  }
}

@Module({ imports: [AppModule], controllers: [EndingsController] })
class EndingsModule {}

await (await NestFactory.create(EndingsModule, { logger: ["error", "warn"] })).listen(Number(process.env.PORT), "127.0.0.1");
